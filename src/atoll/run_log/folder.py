"""Opens a run, given its location (a folder or a bucket) and its name."""

from __future__ import annotations

from pathlib import Path

from atoll.blobs.disk import Disk
from atoll.blobs.interface import Blobs
from atoll.blobs.places import is_bucket, store_at
from atoll.run_log.entries import checked_name
from atoll.run_log.errors import OtherVersion, RunNotFound
from atoll.run_log.reader import LOG, Recovered, read_run


def blobs_of(root: Path | str, run: str, disk: Disk | None = None) -> Blobs:
    """The store of a run, which may be new. Raises OtherVersion if an older version wrote it."""
    address = f"{root}/{checked_name(run)}"
    if not is_bucket(address) and any(Path(address).glob("manifest-*.json")):
        fix = "continue with the version that wrote it, or start a new run in another folder"
        raise OtherVersion(address, f"was written by an older version of Atoll: {fix}")
    return store_at(address, disk)


def has_begun(blobs: Blobs) -> bool:
    """Whether the run has started."""
    return bool(blobs.names(LOG))


def read_run_in(root: Path | str, run: str, disk: Disk | None = None) -> tuple[Blobs, Recovered]:
    """Read a run, without taking it over."""
    blobs = blobs_of(root, run, disk)
    try:
        return blobs, read_run(blobs)
    except RunNotFound:
        raise RunNotFound(
            f"run {run!r} isn't in {root}: check the folder and the name, or start a new "
            "run with `atoll init`"
        ) from None
