"""`atoll syncer`: start a run's syncer, or a standby that can take over.

The *syncer* is the run's coordinator: it merges the sites' updates into one model. A *standby* is a
second syncer that waits until the first one is gone. Sites find both through the run's *invite*, a
file with their addresses and a credential.

This module finds the run's folder and settings, has them checked (`syncer_settings.py`), runs the
syncer (`syncer/main.py`), and prints how the run has ended.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.headline import headline, next_step, summary_lines
from atoll.cli.output import ServedRun, log_to_stderr, warn
from atoll.cli.syncer_settings import prepare_active, prepare_standby
from atoll.common.observe.status import Status, is_at_rest, load_status
from atoll.common.protocol import site
from atoll.common.store import StoreError
from atoll.core.settings import SettingsError
from atoll.launcher.config.resume import check_version
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import read_settings
from atoll.syncer.standby import SILENCE_S


def syncer(
    run_file: ServedRun,
    directory: Annotated[
        Path | None, typer.Option("--dir", help="The run's folder. Default: the run file's folder.")
    ] = None,
    host: Annotated[
        str, typer.Option(help="Address to listen on. Default: as in the run file.")
    ] = "",
    standby: Annotated[
        bool,
        typer.Option("--standby", help="Wait, and take over when the first syncer is gone."),
    ] = False,
    port: Annotated[int, typer.Option(help="Port to listen on; 0 uses the run file's value.")] = 0,
    takeover_after: Annotated[
        float, typer.Option(metavar="S", help="Seconds of silence before a standby takes over.")
    ] = SILENCE_S,
    watch_stdin: Annotated[bool, typer.Option("--watch-stdin", hidden=True)] = False,
    after_entry: Annotated[int, typer.Option(hidden=True)] = 0,  # for `node/standby.py`
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON lines.")] = False,
) -> None:
    """Start a run's syncer.

    First prepare the run with `atoll init`. Sites need `run.invite` from the run's folder. To
    resume a run, start the syncer again with the same command.

    With --standby, this syncer waits until the active one stops or falls silent, and then takes
    over. For a run in a bucket, the standby only needs a copy of the run's folder. Otherwise both
    syncers need the same folder on a shared disk, and the run has to be prepared with
    `atoll init --standby HOST`.
    """
    site.tell_supervisor("joining")  # under `atoll up`, this makes it stop if its supervisor dies
    from atoll.launcher.config.syncer_options import syncer_options_for
    from atoll.syncer.main import STOPPED, SyncerProcess  # deferred: torch takes seconds

    log_to_stderr("info")
    if run_file.is_dir():
        run_file = _settings_file_in(RunFolder(run_file))
    check_version(RunFolder(directory or run_file.parent))  # first: old settings may be invalid
    settings = read_settings(run_file, run_file.stem)
    folder = _folder_of_run(run_file, directory or run_file.parent)
    if standby:
        settings = prepare_standby(folder, settings, host, port)
    else:
        settings = prepare_active(folder, settings, host, port, as_json)

    # A standby may start while the store is down, so don't ask the store whether the run is new.
    options = syncer_options_for(folder, new=not (standby or after_entry) and folder.is_new)
    # Where `atoll up` has started this syncer, so that one from an earlier place can't take over.
    options = replace(
        options, placement=os.environ.get(site.PLACEMENT, ""), after_entry=after_entry
    )
    process = SyncerProcess(
        settings,
        options,
        speaks_json=as_json,
        takeover_after_s=takeover_after if standby else 0.0,
        watches_stdin=watch_stdin,
    )
    exit_code = process.run()

    status = _last_status(folder)
    if is_at_rest(status) and not as_json:  # the run has ended, or is suspended
        summary = summary_lines(status)
        lines = [f"run {settings.name!r} {headline(status)}", *summary, next_step(folder.root)]
        print(*lines, sep="\n", file=sys.stderr)
    elif exit_code == STOPPED and not (as_json or standby):  # a clean exit, before the run's end
        warn(f"run {settings.name!r} isn't over: use the same command to resume it")
    raise typer.Exit(exit_code)


def _last_status(folder: RunFolder) -> Status:
    """The status that the syncer has saved; empty if the store can't be read."""
    with suppress(StoreError):  # the exit code matters more than the summary
        return load_status(folder.blobs())
    return Status()


def _settings_file_in(folder: RunFolder) -> Path:
    """The file with the syncer's settings, for a user who has passed the run's folder.

    `atoll up` adds settings that aren't in the run file, so its runs use the saved settings.
    """
    if folder.is_launched:
        return folder.resolved
    if not (folder.invite.exists() and folder.run_file.exists()):
        raise SettingsError(
            f"{folder.root} has no run file NAME.toml: use the run's own folder, or name the file"
        )
    return folder.run_file


def _folder_of_run(run_file: Path, directory: Path) -> RunFolder:
    """The run's folder. Raises SettingsError if `directory` isn't a run folder."""
    if RunFolder(directory).invite.exists():
        return RunFolder(directory)
    if RunFolder(run_file.parent).invite.exists():
        raise SettingsError(f"the run is in {run_file.parent}, not {directory}: remove --dir")
    raise SettingsError(
        f"there is no run in {directory}: prepare one with `atoll init FOLDER`, and use the run "
        "file there"
    )
