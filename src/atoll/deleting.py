"""The only module that deletes files. It deletes only files with names that Atoll writes.

Any folder may also hold the user's files: a trainer logs into the run's folder, or checkpoints go
to the run's bucket. So no folder is deleted as a whole. The patterns below list what Atoll writes.
Matching files are deleted one by one, and a folder is removed only if it is empty afterwards.

A file that matches no pattern stays, and `atoll down` reports it. `tests/test_structure.py` checks
that no other code deletes files, except through temporary folders.

    patterns          relative to
    `IN_STORE`        the run's *store*: the folder or bucket with its log and model
    `IN_MODEL_COPY`   the folder in which a site keeps the model for restarts
    `IN_PART`         the folder of a *part*: the syncer or a site, as `atoll up` starts it
    `IN_RUN_FOLDER`   the run's folder on the user's machine. It includes `TIED_TO_RUN_ID`
    `REMOTE_NAMES`    a part's folder on another machine

On other machines, where Atoll may not be installed, `launcher/scripts/deleting.sh` does the
deleting, with the patterns from this file.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol


def _below(folder: str, patterns: Iterable[str]) -> list[str]:
    """The same patterns, inside the folders that match `folder`."""
    return [f"{folder}/{pattern}" for pattern in patterns]


def _with_drafts(names: str) -> str:
    """A pattern for these files, and for their temporary NAME.new or .NAME.new after a crash."""
    return rf"\.?({names})(\.new)?"


# These are regular expressions for relative paths, which both Python and `find` have to read.
# A group must not contain a slash, because `delete_own` splits the patterns there.
IN_STORE = (
    r"(run-id|run\.invite)",
    # log/000000000017: an entry of the syncer's log, or a snapshot of its state
    r"(log|snap)/[0-9]{12}",
    # doc/status/000000000003: a numbered edition of a document
    r"doc/(status|history|model-files|run-file|placement)/[0-9]{12}",
    # f/03/00000017-0002-000031.step.0005: a piece of the model (`common/store/log/chain.py`)
    r"f/[0-9]+/[0-9]{8}-[0-9]+-[0-9]+\.(step|all)\.(spare|folded|rounded)?[0-9]+",
    # in/gpu-.any/gpu-3.5f3c91.00000017: a message to or from the syncer, if there is no network
    # link (`common/protocol/letters.py`). The next pattern is for uploads that go the same way.
    r"(in|to)/[^/]+/[A-Za-z0-9_-]*\.[0-9a-f]+\.[0-9]{8,12}",
    r"up/[^/]+/[A-Za-z0-9_-]*\.(pseudo-gradients|initial)-[^/]+\.[0-9]{4,}",
    # A test of the store, and a file that is still being written (`common/store/folder.py`).
    r"probe/[0-9a-f]{16}",
    r"\.new/[0-9a-f]{8}-[0-9]+",
)
"""Atoll's files in a run's store: the log, the model's versions, and messages."""
IN_MODEL_COPY = (r"([0-9]+\.safetensors|new)", _with_drafts(r"shard\.json"))
"""The files of the copy of the model that a site keeps for restarts, such as 3.safetensors.

`learner/distributed/saved_shard.py` writes them.
"""
_IN_LEARNER_FOLDERS = (
    # learners/a/metrics.jsonl. The file a.over says that site a has seen the run end.
    r"learners/[^/]+/(run\.invite|revoked|metrics\.jsonl|[^/]+\.over)",
    # What the site has last heard from the syncer (`launcher/node/run_polling.py`).
    "learners/[^/]+/" + _with_drafts(r"heard\.json"),
    # learners/a/a.0.model/: the copy of the model at rank 0
    *_below(r"learners/[^/]+/[^/]+\.[0-9]+\.model", IN_MODEL_COPY),
)
IN_PART = (
    # What the launcher uploads.
    _with_drafts(r"start\.sh|part\.json|secrets\.sh|work\.tgz|run\.json"),
    # How the part is doing (`launcher/engines/here.py`), and notes on its copy of the user's
    # working folder (`deleting.sh`).
    r"(stamp|ended|lock|pid|state\.json|begun|set-up|copies|copy-notes|asked-to-stop)",
    # node-HOST...: each machine's own files, since the machines of a site may share the folder
    r"node-[^/]+\.(new|boot)",
    "node-[^/]+/" + _with_drafts(r"run\.invite|tunnel\.key|tunnel\.hosts"),
)
"""The files with which `atoll up` runs the syncer or a site (`launcher/node/start_files.py`)."""
TIED_TO_RUN_ID = (
    _with_drafts(r"run\.toml|report\.json"),
    "keys/" + _with_drafts(r"secret|tunnel|server\.pem|server\.key"),
    # tapes/NAME/00000001.tape: a recording of a process's decisions
    r"tapes/[^/]+/[0-9]{8}\.tape",
    r"learners/[^/]+/run\.invite",
    # The run's store, unless that is in a bucket or a shared folder.
    *_below("state/[^/]+", IN_STORE),
)
"""The files in a run's folder that become invalid when the run gets a new ID.

`launcher/config/run_folder.py` describes that folder, and most files here and in the next list.
"""
IN_RUN_FOLDER = (
    *TIED_TO_RUN_ID,
    _with_drafts(r"page\.html|published\.jsonl"),
    # up/: the records of `atoll up`, and in up/here/ the parts that run on this machine
    "up/" + _with_drafts(r"launch\.json|relay\.lock"),
    r"up/claims/[0-9a-f]{64}(\.wrote)?",
    *_below("up/here/[^/]+", IN_PART),
    *_IN_LEARNER_FOLDERS,
)
"""Atoll's files in a run's folder. `RunFolder.delete` adds those whose names depend on the run."""
PACKAGES = "atoll-packages"
"""The subfolder of a part for the copy of Atoll and its dependencies (`launcher/node/bring.py`).

Beside each folder NAME in it, the file NAME.files lists what was installed there.
"""
# Only `find` reads these, so a group may contain a slash, and `.*` matches at any depth. It is
# only used in Atoll's temporary folders, and on the way to Python's caches.
_IN_REMOTE_PART = (
    *IN_PART,
    *_IN_LEARNER_FOLDERS,
    # run-ID/: the syncer's own run folder
    *_below("run-[0-9a-f]+", (*IN_RUN_FOLDER, _with_drafts(r"run\.invite"))),
    rf"{PACKAGES}/(atoll\.tgz|[^/]+\.files)",
    # Left by an interrupted `pip install`.
    rf"{PACKAGES}/draft[^/]*/.*",
    rf"{PACKAGES}/.*/__pycache__/[^/]*\.(pyc|nbi|nbc)",
    # Left by an interrupted update of work/, the copy of the user's working folder.
    r"copying-[A-Za-z0-9]{6}/.*",
    r"work/(.*/)?__pycache__/[^/]*\.pyc",
)
REMOTE_NAMES = r"\./(" + "|".join(_IN_REMOTE_PART) + ")"
"""Matches Atoll's files in a part's folder on another machine, for `find` in `deleting.sh`."""
is_stored_name = re.compile("|".join(IN_STORE)).fullmatch
"""Whether a name in a run's store is one of Atoll's."""


class _Store(Protocol):
    def delete(self, names: Iterable[str]) -> None: ...


def delete_stored(store: _Store, names: Iterable[str]) -> None:
    """Delete files from a run's store, except those whose names aren't Atoll's."""
    store.delete(filter(is_stored_name, names))


def delete_file(path: Path) -> None:
    """Delete a file that the caller has written, if it is still there."""
    path.unlink(missing_ok=True)


def delete_if_empty(*folders: Path) -> None:
    """Delete folders that the caller has made, unless they contain anything."""
    for folder in folders:
        with suppress(OSError):
            folder.rmdir()


def delete_own(folder: Path, patterns: Sequence[str]) -> None:
    """Delete the files below `folder` that match a pattern, and the folders that become empty.

    This doesn't follow symbolic links inside `folder`.
    """
    if not folder.is_dir():
        return
    # Split each pattern at its first slash, ignoring the slash in [^/]. That gives [file name] or
    # [folder name, pattern inside it]: "keys/secret" becomes ["keys", "secret"].
    splits = [re.split(r"(?<!\^)/", pattern, maxsplit=1) for pattern in patterns]
    for path in list(folder.iterdir()):
        matching = [split for split in splits if re.fullmatch(split[0], path.name)]
        if path.is_dir() and not path.is_symlink():
            inner_patterns = [split[1] for split in matching if len(split) == 2]
            if inner_patterns:
                delete_own(path, inner_patterns)
        elif any(len(split) == 1 for split in matching):  # a whole pattern matches
            delete_file(path)
    delete_if_empty(folder)
