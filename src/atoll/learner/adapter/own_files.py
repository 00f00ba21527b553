"""Gives each site its own output folder, and lets only the first site push to a model hub.

Sites that `atoll up` starts on the user's own machine (`here`) share a working directory. The first
site to claim an output folder keeps it (`claims.py`). The others get a folder beside it: `out`,
`out-b`, `out-c`. All sites but the run's first have the variable `site.KEEPS_OFF_HUB`.

What Atoll has changed, or couldn't change, is collected in `remarks` for the user.
"""

from __future__ import annotations

import logging
import os
import re
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

from atoll.common.protocol import site
from atoll.common.protocol.limits import LONGEST_REMARK
from atoll.learner.adapter.claims import SHARED_FILE, claim_path, first_to_claim
from atoll.learner.patching import wrap

FIRST_PUSHES = "only the run's first site pushes to the hub"
EACH_PUSHES = "the script may push to the hub at every site, and then the last push stays"
OUTPUT_OPTION = re.compile(r"--(out|output|save)([_-]?(dir|folder|path))?")

log = logging.getLogger("atoll.learner")
_moved: dict[str, str] = {}
"""For each folder that was chosen instead of the wanted one, the sentence that tells the user."""
_remarks: list[str] = []


def own_folder(wanted: str) -> str:
    """Return the output folder that this site should write to. This is `wanted`, unless `atoll up`
    has started another site on this machine that already writes there.
    """
    folder = _claimed_folder(wanted)
    note_if_moved(folder)
    return folder


def _claimed_folder(wanted: str) -> str:
    """Claim `wanted` and return it, or return an alternative if another site owns it."""
    if site.CLAIMS not in os.environ or "://" in wanted:
        return wanted
    name = os.environ[site.NAME]
    path = Path(wanted).expanduser().resolve()
    owner = first_to_claim(claim_path(path, Path(os.environ[site.CLAIMS])))
    if owner == name:
        return wanted
    # If the script writes to the working directory itself, use a subfolder. A folder beside it
    # would be outside the user's project.
    own = path / name if path == Path.cwd() else path.with_name(f"{path.name}-{name}")
    _moved[str(own)] = f"it writes to {os.path.relpath(own)}, because {owner} writes to {wanted}"
    return str(own)


def note_if_moved(folder: str) -> None:
    """If `folder` replaces the one that the script wanted, add that to the site's `remarks`. Call
    this only once the folder is really used: some libraries create arguments that they never use.
    """
    if folder in _moved:
        _remarks.append(_moved.pop(folder))


def note_options() -> None:
    """For an unedited script: add a remark if its command line names an output folder that another
    site uses too, or makes every site push to the hub.
    """
    words = [part for word in sys.argv for part in word.split("=", 1)]
    for option, value in pairwise(words):
        if OUTPUT_OPTION.fullmatch(option) and site.CLAIMS in os.environ:
            owner = first_to_claim(claim_path(Path(value), Path(os.environ[site.CLAIMS])))
            if owner != os.environ[site.NAME]:
                _remarks.append(SHARED_FILE % (owner, f"to {value}"))
    if site.KEEPS_OFF_HUB in os.environ and {"--push_to_hub", "--push-to-hub"} & {*words}:
        _remarks.append(EACH_PUSHES)


def remarks() -> str:
    """The notes about this site's output files. They are sent with its `Plan`, for display."""
    return "; ".join(dict.fromkeys(_remarks))[:LONGEST_REMARK]


def warn_of_push() -> None:
    """Warn that every site may push. Call this when the process is about to write to a hub."""
    if site.KEEPS_OFF_HUB in os.environ:
        log.warning(EACH_PUSHES)


def separate_arguments(args: Any) -> None:
    """Change a Hugging Face Trainer's arguments so that this site has its own `output_dir`, and
    only pushes to the hub if it is the first site. Call this before anything is derived from them.
    """
    wanted = str(args.output_dir or "trainer_output")  # the library's default
    if site.KEEPS_OFF_HUB in os.environ and args.push_to_hub:
        args.push_to_hub = False
        _remarks.append(FIRST_PUSHES)
    own = _claimed_folder(wanted)
    if own != wanted:
        args.output_dir = own
        if args.push_to_hub:  # by default, the repository is named after the folder
            args.hub_model_id = args.hub_model_id or Path(wanted).absolute().name


def keep_off_hub(owner: type) -> None:
    """Disable a class's `push_to_hub`, unless this is the site that pushes."""
    if site.KEEPS_OFF_HUB in os.environ:
        wrap(owner, "push_to_hub", lambda *_, **__: log.warning(FIRST_PUSHES))
