"""Keeps the trainers of one run from overwriting each other's results.

Sites that are `here` share a working folder. The first to ask for an output folder keeps it, also
after a restart. The others write beside it: `out`, `out-b`, `out-c`. And only the run's first site
pushes to a model hub.

A site that is `here` also notes which of its results look like configs, such as `metrics.json`.
Otherwise `atoll up` would take them for the user's edits (`launch/experiment.py`).
"""

from __future__ import annotations

import hashlib
import logging
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from atoll.protocol import site

WRITE_S = 5.0
"""A file that changes later than this after a command has opened it was edited by the user."""

log = logging.getLogger("atoll.learner")


def own_folder(wanted: str) -> str:
    """The folder that this site may write to."""
    if site.CLAIMS not in os.environ or "://" in wanted:
        return wanted
    name, path = os.environ[site.NAME], Path(wanted).expanduser().resolve()
    claim = _claim_on(path, Path(os.environ[site.CLAIMS]))
    with suppress(FileExistsError):
        claim.symlink_to(name)  # a link is created together with its content
    owner = str(claim.readlink())
    if owner == name:
        return wanted
    # Beside the working folder would be outside the user's project.
    own = path / name if path == Path.cwd() else path.with_name(f"{path.name}-{name}")
    log.warning("%s: writing to %s, because %s writes to %s", name, own, owner, wanted)
    return str(own)


def _claim_on(path: Path, claims: Path) -> Path:
    return claims / hashlib.sha256(os.fsencode(path.resolve())).hexdigest()


def note_written_files() -> None:
    """From now on, note when this process opens a JSON or YAML file for writing."""

    def note(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            name = str(arguments[0])
            if name.endswith((".json", ".yaml", ".yml")):
                with suppress(OSError):  # an error here would fail the script's own call
                    _claim_on(Path(name), claims).touch()

    if site.CLAIMS in os.environ:
        claims = Path(os.environ[site.CLAIMS])
        sys.addaudithook(note)


def is_result(path: Path, claims: Path) -> bool:
    """Whether a site has written this file as it is now."""
    with suppress(OSError):
        return path.stat().st_mtime < _claim_on(path, claims).stat().st_mtime + WRITE_S
    return False


def separate_arguments(args: Any) -> None:
    """Adapt a Trainer's arguments, before anything is derived from them."""
    wanted = str(args.output_dir or "trainer_output")  # the library's default
    if site.KEEPS_OFF_HUB in os.environ:
        args.push_to_hub = False
    own = own_folder(wanted)
    if own != wanted:
        args.output_dir = own
        if args.push_to_hub:  # by default, the repository is named after the folder
            args.hub_model_id = args.hub_model_id or Path(wanted).absolute().name


def keep_off_hub(owner: type) -> None:
    """Disable a class's `push_to_hub`, unless this is the site that pushes."""

    def push_to_hub(*_: object, **__: object) -> None:
        log.warning("only the run's first site pushes to the hub")

    if site.KEEPS_OFF_HUB in os.environ:
        owner.push_to_hub = push_to_hub  # type: ignore[attr-defined]
