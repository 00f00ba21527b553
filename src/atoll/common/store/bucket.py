"""A store in a bucket: S3 and compatible services, Google Cloud Storage, or Azure.

    s3://bucket/run      gs://bucket/run      az://account/container/run

Keys, region and endpoint come from the usual places, such as environment variables. The keys need
permission to create, read, list and delete files in the run's folder.

**A slow transfer never fails, but a stalled one does.** A download fails once no byte has arrived
for `STALL_S`. The client doesn't show an upload's progress, so an upload gets a time limit that
fits the speed of the earlier ones. If the time runs out while the store still answers other
requests, the link is slower than we thought, and the upload starts again with four times as long.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import cache, lru_cache, partial
from itertools import chain, islice
from typing import TYPE_CHECKING

from atoll.common.store import BucketFailed, UnsuitableStore
from atoll.common.store.interface import ANY, Body
from atoll.threads import thread_pool

if TYPE_CHECKING:
    from obstore.store import ObjectStore

RETRY_S = 20.0
"""How long the client library may keep retrying a failed request."""
STALL_S = 30.0
FIRST_BYTES_PER_S = 250_000
"""The upload speed to expect of one connection until we know better."""
LEAST_BYTES_PER_S = 1000
"""An upload that is slower than this counts as stalled."""
MARGIN = 4
"""The factor by which an upload's time limit grows, and the safety margin on its expected speed."""
LISTING_THREADS = 16
SCHEMES = ("s3", "gs", "az")

log = logging.getLogger("atoll.store")


class BucketBlobs:
    """A store in a bucket. It is thread-safe, but must be opened after a fork, not before."""

    poll_s = 0.5

    def __init__(self, address: str) -> None:
        self.address = address
        self._client = cache(partial(_open, address))
        """Returns the client for a given time limit. obstore can't set a limit per request."""
        self._store = self._client(STALL_S)
        """The client for everything except uploads."""
        self._bytes_per_s: float = FIRST_BYTES_PER_S
        """A cautious estimate of one upload's speed."""

    def create(self, name: str, body: Body) -> bool:
        """Upload a new file, allowing more time on a slow link. False if its name is taken."""
        data = bytes(body)
        limit_s = STALL_S
        while limit_s * self._bytes_per_s < len(data):
            limit_s *= MARGIN
        while True:
            began_s = time.monotonic()
            try:
                return self._put(name, data, limit_s)
            except BucketFailed:
                has_timed_out = time.monotonic() >= began_s + limit_s
                # Even the slowest acceptable link would have sent the file by now.
                is_stalled = len(data) < limit_s * LEAST_BYTES_PER_S
                if is_stalled or not has_timed_out:
                    raise
            # The time ran out. The file may have arrived anyway, with only the answer being late.
            # If the store is down, `get` raises, so that we don't retry for ever.
            found = self.get(name, len(data))
            if found is not None:
                return found == data  # other content means that another writer took the name
            limit_s *= MARGIN
            self._bytes_per_s = len(data) / limit_s

    def _put(self, name: str, data: bytes, limit_s: float) -> bool:
        """Make one attempt to create a file. A fast upload increases the expected speed."""
        from obstore.exceptions import AlreadyExistsError

        began_s = time.monotonic()
        with self._errors():
            try:
                self._client(limit_s).put(name, data, mode="create", use_multipart=False)
            except AlreadyExistsError:
                return False
        speed = len(data) / (time.monotonic() - began_s)
        self._bytes_per_s = max(self._bytes_per_s, speed / MARGIN)
        return True

    def get(self, name: str, max_bytes: int = ANY) -> bytes | None:
        """Download a file. None if it doesn't exist, and empty if it exceeds `max_bytes`."""
        with self._errors():
            try:
                found = self._store.get(name)
                return b"" if found.meta["size"] > max_bytes else bytes(found.bytes())
            except FileNotFoundError:
                return None

    def names(self, folder: str, after: str = "", most: int = ANY) -> list[str]:
        """List the files below a folder, as `Blobs.names` describes.

        A guest (an untrusted site) can create a file whose name obstore can't parse. Then that
        guest's folder looks empty, and all other folders are still listed.
        """
        from obstore.exceptions import BaseError

        with self._errors():
            try:
                pages = self._store.list(folder, offset=after or None)
                return sorted(islice((file["path"] for page in pages for file in page), most))
            except BaseError as error:
                if "Error performing" in str(error):  # the request failed, not its content
                    raise
        # A name with a tab or two slashes has made the whole listing fail. Guests can only write
        # two levels down, such as in `in/site-a`.
        if "/" in folder:  # this is the guest's own folder
            _warn_of_odd_name(f"{self.address}/{folder}")
            return []
        return self._names_by_subfolder(folder, after, most)

    def _names_by_subfolder(self, folder: str, after: str, most: int) -> list[str]:
        """Like `names`, but list each subfolder by itself, so that a bad name hides only one."""
        with self._errors():
            children = self._store.list_with_delimiter(folder)
        # "0" is the character after "/", so this keeps the folders that may have later names.
        subfolders = [prefix for prefix in children["common_prefixes"] if f"{prefix}0" > after]
        with thread_pool("list", LISTING_THREADS) as pool:
            lists = pool.map(lambda subfolder: self.names(subfolder, after, most), subfolders)
            names = chain((file["path"] for file in children["objects"]), *lists)
            return sorted(name for name in names if name > after)[:most]

    def delete(self, names: Iterable[str]) -> None:
        """Delete files, ignoring any that are gone already."""
        names = list(names)
        if names:
            # Some providers report files that are already gone.
            with self._errors(), suppress(FileNotFoundError):
                self._store.delete(names)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        """Turn obstore's errors in this block into `BucketFailed`."""
        from obstore.exceptions import BaseError

        try:
            yield
        except (BaseError, FileNotFoundError) as error:  # the latter if there is no such bucket
            raise BucketFailed(self.address, error) from error


@lru_cache(maxsize=1024)  # so each folder is mentioned once
def _warn_of_odd_name(folder: str) -> None:
    text = "ignoring %s, where a file has a name that can't be listed: delete that folder by hand"
    log.warning(text, folder)


def _open(address: str, stall_s: float) -> ObjectStore:
    """Create an obstore client whose requests fail after `stall_s` without receiving a byte."""
    try:
        from obstore.exceptions import BaseError
        from obstore.store import from_url
    except ImportError as error:
        raise UnsuitableStore(f"{address}: to use buckets, run pip install obstore") from error
    try:
        return from_url(
            address,
            client_options={
                "allow_http": True,  # for your own server with an http:// address
                "timeout": timedelta(days=7),  # for a whole request, and it can't be turned off
                "read_timeout": timedelta(seconds=stall_s),
            },
            retry_config={"max_retries": 5, "retry_timeout": timedelta(seconds=RETRY_S)},
        )
    except (BaseError, ValueError) as error:
        raise BucketFailed(address, error) from error
