"""Keeps the trainers of one run from overwriting each other's results.

Sites that `atoll up` starts on the user's own machine (`here`) share a working directory. The first
site to ask for an output folder keeps it, also after a restart. The others get a folder beside it:
`out`, `out-b`, `out-c`. Ownership is recorded in a *claim*: a file in the directory `ATOLL_CLAIMS`,
named after a hash of the path. Also, only the run's first site pushes to a model hub: the others
have the variable `site.KEEPS_OFF_HUB`.

These sites also record when they write a file that looks like a config, such as `metrics.json`.
Otherwise `atoll up` would mistake it for an edit by the user (`launcher/experiment.py`).
"""

from __future__ import annotations

import hashlib
import logging
import os
import re
import sys
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

from atoll.common.protocol import site
from atoll.common.protocol.limits import LONGEST_REMARK
from atoll.learner.patching import wrap

RESULTS = (".json", ".yaml", ".yml", ".csv", ".pt", ".pth", ".bin", ".ckpt", ".pkl")
"""The suffixes of files for which Atoll warns if two sites write the same one."""
WRITE_S = 5.0
"""A file that changes later than this after a command has opened it was edited by the user."""

SHARED_FILE = (
    "%s also writes %s, so the two may overwrite each other's results. Give each site its own "
    "output folder, with {site} in the command"
)
FIRST_PUSHES = "only the run's first site pushes to the hub"
EACH_PUSHES = "the script may push to the hub at every site, and then the last push stays"
OUTPUT_OPTION = re.compile(r"--(out|output|save)([_-]?(dir|folder|path))?")

log = logging.getLogger("atoll.learner")
_moved: dict[str, str] = {}
"""For each folder that was chosen instead of the wanted one, the sentence that tells the user."""
_remarks: list[str] = []
"""Notes for the user about this site's output files. See `remarks`."""
_warned_about: list[Path] = []
"""The shared file that this process has warned about, if any. It only warns once."""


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
    owner = _first_to_claim(_claim_path(path, Path(os.environ[site.CLAIMS])))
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
            owner = _first_to_claim(_claim_path(Path(value), Path(os.environ[site.CLAIMS])))
            if owner != os.environ[site.NAME]:
                _remarks.append(SHARED_FILE % (owner, f"to {value}"))
    if site.KEEPS_OFF_HUB in os.environ and {"--push_to_hub", "--push-to-hub"} & {*words}:
        _remarks.append(EACH_PUSHES)


def remarks() -> str:
    """Return the notes about this site's output files, which are sent with its `Plan` for
    display.
    """
    return "; ".join(dict.fromkeys(_remarks))[:LONGEST_REMARK]


def warn_of_push() -> None:
    """Warn that every site may push. Call this when the process is about to write to a hub."""
    if site.KEEPS_OFF_HUB in os.environ:
        log.warning(EACH_PUSHES)


def _first_to_claim(claim: Path) -> str:
    """Claim a path unless another site already has. Returns the owner's name."""
    with suppress(FileExistsError):
        claim.symlink_to(os.environ[site.NAME])  # atomic, unlike creating and writing a file
    return str(claim.readlink())


def _claim_path(path: Path, claims: Path) -> Path:
    """The file in `claims` that records the claim on `path`."""
    return claims / hashlib.sha256(os.fsencode(path.resolve())).hexdigest()


def note_written_files() -> None:
    """Install an audit hook that records the configs and results that this process opens for
    writing.
    """

    def note(event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open":
            return
        file, _mode, flags = arguments
        if flags & (os.O_WRONLY | os.O_RDWR):
            name = str(file)
            if name.endswith((".json", ".yaml", ".yml")):
                with suppress(OSError):  # an error here would fail the script's own call
                    _claim_path(Path(name), claims).touch()  # `is_result` reads this time
            if name.endswith(RESULTS):
                warn_if_shared(name)

    if site.CLAIMS in os.environ:
        claims = Path(os.environ[site.CLAIMS])
        sys.addaudithook(note)


def warn_if_shared(file: str | os.PathLike[str]) -> None:
    """Warn if another site has written the same file. Call this before writing a result."""
    if site.CLAIMS not in os.environ:
        return
    with suppress(OSError):  # an error here would fail the script's own call
        path = Path(file).resolve()
        # Caches and Atoll's own folders are shared on purpose. So only warn about a file in the
        # working directory or under a path from the command line, and not in a hidden folder.
        roots = [Path.cwd(), *(Path(word).resolve() for word in sys.argv if word.startswith("/"))]
        below = [path.relative_to(root) for root in roots if path.is_relative_to(root)]
        if not below or any(part.startswith(".") for part in below[0].parts):
            return
        claim = _claim_path(path, Path(os.environ[site.CLAIMS])).with_suffix(".wrote")
        owner = _first_to_claim(claim)
        if owner != os.environ[site.NAME] and not _warned_about:
            _warned_about.append(path)
            log.warning(SHARED_FILE, owner, file)


def is_result(path: Path, claims: Path) -> bool:
    """Whether a site, rather than the user, was the last to write this file."""
    with suppress(OSError):
        return path.stat().st_mtime < _claim_path(path, claims).stat().st_mtime + WRITE_S
    return False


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
