"""Opens the store at an address, such as a folder or s3://bucket, and checks that a run can use it.

A run's log relies on two properties: only one writer can create a given file, and a new file shows
up in listings at once. `check_store` tests both.
"""

from __future__ import annotations

import re
import secrets
from pathlib import Path

from atoll.common.store import LateListing, UnsuitableStore
from atoll.common.store.bucket import SCHEMES, BucketBlobs
from atoll.common.store.disk import Disk, read_errors
from atoll.common.store.folder import TEMPORARY, FolderBlobs
from atoll.common.store.interface import Blobs
from atoll.deleting import delete_stored
from atoll.threads import thread_pool

_BUCKET = re.compile(rf"^({'|'.join(SCHEMES)}):/+(?=[^/])")


def address_of(place: str | Path) -> str:
    """An address as text. Repairs s3:/bucket, which is how `Path` mangles s3://bucket."""
    return _BUCKET.sub(r"\1://", str(place))


def is_bucket(address: str) -> bool:
    """Whether this is the address of a bucket, not a folder."""
    return _BUCKET.match(address) is not None


def checked_place(address: str) -> str:
    """The absolute form of an address. Raises StoreError if it is neither folder nor bucket."""
    if is_bucket(address):
        return address_of(address).rstrip("/")
    if "://" in address or re.match(r"[\w.-]+@[\w.-]+:", address):  # as for scp
        raise UnsuitableStore(
            f"{address!r} can't hold a run: use a folder that all machines share, or a "
            "bucket, such as s3://bucket, gs://bucket or az://account/container"
        )
    return str(Path(address).expanduser().absolute())


def store_at(address: str, disk: Disk | None = None) -> Blobs:
    """Open the store at this address."""
    return BucketBlobs(address) if is_bucket(address) else FolderBlobs(Path(address), disk)


def any_name_in(blobs: Blobs) -> str | None:
    """The name of any one file in a store; None if the store is empty.

    In a folder, links and subfolders count too.
    """
    if not isinstance(blobs, FolderBlobs):
        return min(blobs.names("", most=1), default=None)
    with read_errors(blobs.root):
        names = {path.name for path in blobs.root.iterdir()} if blobs.root.exists() else set()
    return min(names - {TEMPORARY}, default=None)  # a crash may have left our temporary files


def copy_folder(folder: Path, address: str) -> None:
    """Copy a folder's files into a bucket. Raises StoreError if a file exists there already."""
    blobs = store_at(address)
    for path in sorted(filter(Path.is_file, folder.rglob("*"))):
        name = path.relative_to(folder).as_posix()
        if not blobs.create(name, path.read_bytes()):
            raise UnsuitableStore(f"{address}/{name} already exists: use another location")


NUM_WRITERS = 16


def check_store(blobs: Blobs) -> None:
    """Raise StoreError if several writers can create the same file, or a new file isn't listed.

    Some servers ignore the condition "only if it doesn't exist". Most of these accept even a second
    write from the same client; others only fail if many clients write at the same time.
    """
    name = f"probe/{secrets.token_hex(8)}"
    with thread_pool("race", NUM_WRITERS) as pool:
        bodies = [str(number).encode() for number in range(NUM_WRITERS)]
        wins = list(pool.map(lambda body: blobs.create(name, body), bodies))
    wins.append(blobs.create(name, b"once more"))
    is_listed = name in blobs.names("probe")
    delete_stored(blobs, [name])
    if sum(wins) != 1:
        raise UnsuitableStore(
            f"this store let {sum(wins)} writers create the same file, so two syncers could damage "
            "a run: use another store, or a newer version of its server"
        )
    if not is_listed:
        raise LateListing
