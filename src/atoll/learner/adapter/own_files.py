"""Gives each site its own output folder.

Sites that `atoll up` starts on the user's own machine (`here`) share a working directory. The first
site to claim an output folder keeps it (`claims.py`). The others get a folder beside it: `out`,
`out-b`, `out-c`. How that happens depends on the script:

    an adapter, as for Lightning   calls `own_folder`
    a Hugging Face Trainer         `separate_arguments` runs when its arguments are created, and
                                   `remark_if_moved` when it starts to train
    any other unedited script      can't be redirected, so `check_command_line` only adds remarks

`site.CLAIMS` and `site.NAME` are the names of environment variables. They hold the directory of the
claims, which only such sites have, and this site's name.
"""

from __future__ import annotations

import os
import re
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

from atoll.common.protocol import site
from atoll.learner.adapter import hub_pushes, output_remarks
from atoll.learner.adapter.claims import SHARED_FILE, claim_path, first_to_claim

OUTPUT_OPTION = re.compile(r"--(out|output|save)([_-]?(dir|folder|path))?")

_pending_remarks: dict[str, str] = {}
"""For each folder that `_choose_folder` has substituted, the sentence that tells the user. It waits
here for `remark_if_moved`, because some libraries create arguments that they never use.
"""


def own_folder(wanted: str) -> str:
    """Return the output folder that this site should write to. This is `wanted`, unless `atoll up`
    has started another site on this machine that already writes there.
    """
    folder = _choose_folder(wanted)
    remark_if_moved(folder)
    return folder


def separate_arguments(args: Any) -> None:
    """Change a Hugging Face Trainer's arguments so that this site has its own `output_dir`, and
    only pushes to the hub if it is the first site. Call this before anything is derived from them.
    """
    wanted = str(args.output_dir or "trainer_output")  # the library's default
    hub_pushes.disable_in_arguments(args)
    own = _choose_folder(wanted)
    if own != wanted:
        args.output_dir = own
        if args.push_to_hub:  # by default, the repository is named after the folder
            args.hub_model_id = args.hub_model_id or Path(wanted).absolute().name


def remark_if_moved(folder: str) -> None:
    """Call this once `folder` is really used. If it replaces the wanted one, tell the user."""
    if folder in _pending_remarks:
        output_remarks.add(_pending_remarks.pop(folder))


def check_command_line() -> None:
    """Claim the output folders that the script's command line names. Add a remark for each that
    another site has claimed first, and one if the command makes every site push to the hub.
    """
    words = [part for word in sys.argv for part in word.split("=", 1)]
    for option, value in pairwise(words):
        if OUTPUT_OPTION.fullmatch(option) and site.CLAIMS in os.environ:
            owner = _claim(Path(value))
            if owner != os.environ[site.NAME]:
                output_remarks.add(SHARED_FILE % (owner, f"to {value}"))
    hub_pushes.remark_on_option(words)


def _choose_folder(wanted: str) -> str:
    """Claim `wanted` and return it, or return an alternative if another site owns it."""
    if site.CLAIMS not in os.environ or "://" in wanted:
        return wanted
    name = os.environ[site.NAME]
    path = Path(wanted).expanduser().resolve()
    owner = _claim(path)
    if owner == name:
        return wanted
    # If the script writes to the working directory itself, use a subfolder. A folder beside it
    # would be outside the user's project.
    own = path / name if path == Path.cwd() else path.with_name(f"{path.name}-{name}")
    remark = f"it writes to {os.path.relpath(own)}, because {owner} writes to {wanted}"
    _pending_remarks[str(own)] = remark
    return str(own)


def _claim(path: Path) -> str:
    """Claim `path` unless another site was first. Returns the name of the site that owns it."""
    return first_to_claim(claim_path(path, Path(os.environ[site.CLAIMS])))
