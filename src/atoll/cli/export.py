"""`atoll export`: save the merged model in a folder that other libraries can load.

The *merged model* is the one that the syncer (the run's coordinator) builds from all sites'
updates. It only has the trained tensors, so frozen tensors are copied from the *base* model. A
*snapshot* is an earlier state of the merged model that the syncer has kept.

This module finds the weights and prints the result. `launcher/model/export.py` writes the folder.
"""

from __future__ import annotations

import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer
from rich.table import Table
from rich.text import Text

from atoll.cli.launched_run import updated_run_path
from atoll.cli.output import (
    AcceptsHostKeys,
    AsJson,
    RunStore,
    SitePlaces,
    WatchedRun,
    print_json,
    table_console,
    warn,
)
from atoll.cli.quantities import megabytes
from atoll.common.store.log.reader import has_begun
from atoll.common.store.places import address_of, copy_folder, is_bucket, store_at
from atoll.core.settings import SettingsError
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.new_folder import refuse_taken
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.found_run import found_run

if TYPE_CHECKING:
    from atoll.common.store.log.snapshots import Kept
    from atoll.launcher.model.export import Exported
    from atoll.launcher.model.parameters import Parameters


def export(
    run: WatchedRun,
    out: Annotated[
        Path | None, typer.Option(help="A new folder, or a bucket such as s3://NAME/model.")
    ] = None,
    snapshot: Annotated[
        int | None, typer.Option(help="Number of an earlier snapshot. Default: the newest model.")
    ] = None,
    base: Annotated[
        str,
        typer.Option(
            help="The model that the sites loaded, as a folder or a name on the Hub. Frozen "
            "tensors are copied from it. Default: the name that the run recorded."
        ),
    ] = "",
    partial: Annotated[
        bool, typer.Option("--partial", help="Leave out the frozen tensors.")
    ] = False,
    fp32: Annotated[
        bool,
        typer.Option(
            "--fp32",
            help="Save the run's exact weights, to continue training from them. Default: the "
            "first site's dtype.",
        ),
    ] = False,
    only_list: Annotated[bool, typer.Option("--list", help="Only list the snapshots.")] = False,
    sites: SitePlaces = None,
    at: RunStore = "",
    accepts_host_keys: AcceptsHostKeys = False,
    as_json: AsJson = False,
) -> None:
    """Save the merged model in a folder that from_pretrained can load.

    You can do this during the run, once the initial weights are saved. The model has its frozen
    tensors, and an adapter stays an adapter. Models that aren't from transformers, PEFT or
    sentence-transformers are saved as safetensors, under their original tensor names. Their frozen
    tensors are only included with --base. To add them after `atoll down`, pass the downloaded
    model's folder instead of the run.
    """
    # Deferred, because importing torch takes seconds.
    from atoll.launcher.model.sources import snapshots_of

    run = updated_run_path(run, sites, at, accepts_host_keys)
    if only_list:
        _list_snapshots(run, snapshots_of(RunFolder(run)), as_json)
        return
    if out is None:
        raise SettingsError("--out is missing: name a new folder, or use --list")
    bucket = address_of(out) if is_bucket(str(out)) else ""
    if bucket:
        if store_at(bucket).names("", most=1):
            raise SettingsError(f"{bucket} isn't empty: use another --out")
        # Not in /tmp, which is often too small for a model.
        with TemporaryDirectory(prefix=".atoll-", dir=".") as temporary:
            folder = Path(temporary) / "model"
            parameters, exported = _write(run, snapshot, folder, base, partial, fp32)
            copy_folder(folder, bucket)
    else:
        refuse_taken(out, "--out")
        if not out.absolute().parent.is_dir():
            raise SettingsError(f"{out.parent} doesn't exist: create it, or use another --out")
        parameters, exported = _write(run, snapshot, out, base, partial, fp32)
    _print_result(parameters, exported, out, bucket, as_json)


def _print_result(
    parameters: Parameters, exported: Exported, out: Path, bucket: str, as_json: bool
) -> None:
    """Say what was exported, and how to load it. `bucket` is empty if `out` is a local folder."""
    count, loader = parameters.layout.numel, exported.loader
    if as_json:
        print_json(
            {
                "command": "export",
                "run": parameters.run,
                "out": bucket or str(out),
                "source": parameters.source,
                "parameters": count,
                "versions": list(parameters.versions),
                "loader": loader,
                "partial": exported.is_partial,
            }
        )
        return
    # Each fragment (a part of the model) is merged separately, so their versions may differ.
    low, high = min(parameters.versions), max(parameters.versions)
    versions = str(low) if low == high else f"{low} to {high}"
    print(f"{bucket or out}: {count:,} trained parameters of run {parameters.run!r}, ", end="")
    print(f"read from the {parameters.source}; its fragments are at version {versions}")
    if loader:
        print(f"  load it with {loader}(...); see its README.md")
        if not bucket:
            print(f"  to push it to the Hugging Face Hub: hf upload YOU/NAME {out}")
    elif exported.is_partial:
        print("  this isn't the whole model: the frozen tensors are missing; see its README.md")
    else:
        print("  it uses your own model's tensor names; see its README.md")


def _write(
    run: Path, snapshot: int | None, out: Path, base: str, partial: bool, fp32: bool
) -> tuple[Parameters, Exported]:
    """Write the model to the local folder `out`.

    The weights come from one of three sources:

    * `run` itself, if it is a model that `atoll down` has fetched
    * the run's log (the syncer's saved state), if this machine can read it
    * otherwise, the syncer's machine or a site's copy of the model
    """
    from atoll.launcher.earlier_model import NOTE_FILE, fetched_parameters
    from atoll.launcher.model.export import export_run, write_model
    from atoll.launcher.model.parameters import NotPublishedError
    from atoll.launcher.model_search import found_model

    is_fetched_model = (run / NOTE_FILE).exists()  # `atoll down` puts it beside the weights
    if is_fetched_model:
        if snapshot is not None or fp32:
            raise SettingsError(f"{run} only has the fetched weights: export them as they are")
        with fetched_parameters(run) as parameters:
            return parameters, write_model(out, parameters, base, partial)
    if snapshot is not None or not _is_log_remote(RunFolder(run)):
        return export_run(run, snapshot, out, base, partial, fp32)
    # Find the run's machines, and read the model from one of them.
    with (
        found_run(invite_at(run).run, RunFolder(run), named_places=[], store="") as found,
        found_model(found, fp32, may_restart=False, say=warn) as model,
    ):
        if model.parameters is None:
            raise NotPublishedError(f"run {found.name!r} has no model yet: try again later")
        return model.parameters, write_model(out, model.parameters, base, partial)


def _is_log_remote(folder: RunFolder) -> bool:
    """Whether this is a run of `atoll up` whose log can't be read from this machine."""
    return folder.is_launched and not has_begun(folder.blobs())


def _list_snapshots(run: Path, kept: dict[Kept, str], as_json: bool) -> None:
    """Print the run's snapshots. `kept` maps each snapshot to the reason why it is kept."""
    if as_json:
        rows = [
            msgspec.to_builtins(snapshot) | {"number": snapshot.entry, "why": why}
            for snapshot, why in kept.items()
        ]
        print_json({"command": "export", "snapshots": rows})
        return
    if not kept:
        print(f"{run} has no snapshots yet: omit --snapshot to export the newest model")
        return
    table = Table(box=None, pad_edge=False)
    for heading in ("snapshot", "tokens", "size", "written", "why kept"):
        is_number = heading in ("snapshot", "tokens", "size")
        table.add_column(heading, justify="right" if is_number else "left")
    for snapshot, why in kept.items():
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(snapshot.written_s))
        size = megabytes(snapshot.num_bytes)
        table.add_row(str(snapshot.entry), f"{snapshot.tokens:,}", size, when, Text(why))
    table_console().print(table)
