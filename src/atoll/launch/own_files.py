"""Keeps the trainers of one run from overwriting each other's results.

Sites that are `here` share a working folder. The first to ask for an output folder keeps it, also
after a restart. The others write beside it: `out`, `out-b`, `out-c`. And only the run's first site
pushes to a model hub.
"""

from __future__ import annotations

import hashlib
import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from atoll.control.access import site

log = logging.getLogger("atoll.learner")


def own_folder(wanted: str) -> str:
    """The folder that this site may write to."""
    if site.CLAIMS not in os.environ or "://" in wanted:
        return wanted
    name, path = os.environ[site.NAME], Path(wanted).expanduser().resolve()
    claim = Path(os.environ[site.CLAIMS], hashlib.sha256(os.fsencode(path)).hexdigest())
    claim.parent.mkdir(exist_ok=True)
    with suppress(FileExistsError):
        claim.symlink_to(name)  # a link is created together with its content
    owner = str(claim.readlink())
    if owner == name:
        return wanted
    # Beside the working folder would be outside the user's project.
    own = path / name if path == Path.cwd() else path.with_name(f"{path.name}-{name}")
    log.warning("%s: writing to %s, because %s writes to %s", name, own, owner, wanted)
    return str(own)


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
