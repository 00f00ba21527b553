"""The one place that deletes files. It deletes only names that Atoll writes.

Any folder may also hold the user's files: a trainer logs into the run's folder, or checkpoints go
to the run's bucket. So no folder is deleted as a whole. The tables below list what Atoll writes.
Files that match are deleted one by one, and a folder goes if nothing else is left in it.

A name that a table lacks is left behind, and `atoll down` reports it. `tests/test_structure.py`
checks that nothing deletes in another way, except temporary folders that delete themselves.

On other machines, where Atoll may not be installed, `launcher/scripts/deleting.sh` does the
deleting, with the names from this file.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol


def _below(folder: str, patterns: Iterable[str]) -> list[str]:
    return [f"{folder}/{pattern}" for pattern in patterns]


def _with_drafts(names: str) -> str:
    """These files are replaced through a draft, NAME.new or .NAME.new, which a crash may leave."""
    return rf"\.?({names})(\.new)?"


# Both Python and `find` read these patterns. A group must not span a slash.
IN_STORE = (
    r"(run-id|run\.invite)",
    r"(log|snap)/[0-9]{12}",
    r"doc/(status|history|model-files|run-file|placement)/[0-9]{12}",
    r"f/[0-9]+/[0-9]{8}-[0-9]+-[0-9]+\.(step|all)\.(spare|folded|rounded)?[0-9]+",
    r"(in|to)/[^/]+/[A-Za-z0-9_-]*\.[0-9a-f]+\.[0-9]{8,12}",
    r"up/[^/]+/[A-Za-z0-9_-]*\.(pseudo-gradients|initial)-[^/]+\.[0-9]{4,}",
    r"probe/[0-9a-f]{16}",
    r"\.new/[0-9a-f]{8}-[0-9]+",
)
IN_MODEL_COPY = (r"([0-9]+\.safetensors|new)", _with_drafts(r"shard\.json"))
_OF_LEARNERS = (
    r"learners/[^/]+/(run\.invite|revoked|metrics\.jsonl|[^/]+\.over)",
    "learners/[^/]+/" + _with_drafts(r"heard\.json"),
    *_below(r"learners/[^/]+/[^/]+\.[0-9]+\.model", IN_MODEL_COPY),
)
IN_PART = (
    _with_drafts(r"start\.sh|part\.json|secrets\.sh|work\.tgz"),
    r"(stamp|ended|lock|pid|state\.json|begun|set-up|copies|copy-notes)",
    r"node-[^/]+\.(new|boot)",
    "node-[^/]+/" + _with_drafts(r"run\.invite|tunnel\.key|tunnel\.hosts"),
)
TIED_TO_RUN_ID = (
    _with_drafts(r"run\.toml|report\.json"),
    "keys/" + _with_drafts(r"secret|tunnel|server\.pem|server\.key"),
    r"tapes/[^/]+/[0-9]{8}\.tape",
    r"learners/[^/]+/run\.invite",
    "up/" + _with_drafts("has-run|was-fetched"),
    *_below("state/[^/]+", IN_STORE),
)
"""What is no longer valid in a run's folder once the run has got a new ID."""
IN_RUN_FOLDER = (
    *TIED_TO_RUN_ID,
    _with_drafts(r"page\.html|published\.jsonl"),
    "up/" + _with_drafts(r"places\.json|left-off\.json|experiment\.json|relay\.json|relay\.lock"),
    "up/" + _with_drafts(r"earlier-model|earlier-ids|earlier-account\.json"),
    r"up/claims/[0-9a-f]{64}(\.wrote)?",
    r"up/folders/[^/]+/[^/]+\.folder",
    *_below("up/here/[^/]+", IN_PART),
    *_OF_LEARNERS,
)
"""The names of its run file, logs and invites depend on the run: see `RunFolder.delete`."""
PACKAGES = "atoll-packages"
"""Beside each folder in it, NAME.files lists what was installed there (`launcher/node/bring.py`).
"""
_IN_REMOTE_PART = (
    *IN_PART,
    *_OF_LEARNERS,
    *_below("run-[0-9a-f]+", (*IN_RUN_FOLDER, _with_drafts(r"run\.invite"))),
    rf"{PACKAGES}/(atoll\.tgz|[^/]+\.files)",
    rf"{PACKAGES}/draft[^/]*/.*",
    rf"{PACKAGES}/.*/__pycache__/[^/]*\.(pyc|nbi|nbc)",
    r"copying-[A-Za-z0-9]{6}/.*",
    r"work/(.*/)?__pycache__/[^/]*\.pyc",
)
REMOTE_NAMES = r"\./(" + "|".join(_IN_REMOTE_PART) + ")"
"""Matches Atoll's files in a part's folder on another machine, for `find` in `deleting.sh`."""
is_stored_name = re.compile("|".join(IN_STORE)).fullmatch


class _Store(Protocol):
    def delete(self, names: Iterable[str]) -> None: ...


def delete_stored(store: _Store, names: Iterable[str]) -> None:
    """Delete files from a run's store, except those whose names aren't Atoll's."""
    store.delete(filter(is_stored_name, names))


def delete_file(path: Path) -> None:
    """Delete a file that the caller has written, if it is still there."""
    path.unlink(missing_ok=True)


def delete_if_empty(*folders: Path) -> None:
    """Delete folders that the caller has made, unless something is in them."""
    for folder in folders:
        with suppress(OSError):
            folder.rmdir()


def delete_own(folder: Path, patterns: Sequence[str]) -> None:
    """Delete the files that match, and then their folders if those are empty. Follows no link."""
    if not folder.is_dir():
        return
    # This splits at each slash that isn't part of [^/].
    steps = [re.split(r"(?<!\^)/", pattern, maxsplit=1) for pattern in patterns]
    for path in list(folder.iterdir()):
        rests = [rest for first, *rest in steps if re.fullmatch(first, path.name)]
        if path.is_dir() and not path.is_symlink():
            inner = [rest[0] for rest in rests if rest]
            if inner:
                delete_own(path, inner)
        elif [] in rests:
            delete_file(path)
    delete_if_empty(folder)
