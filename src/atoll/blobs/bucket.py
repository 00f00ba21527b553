"""A store in a bucket: S3 and compatible services, Google Cloud Storage, or Azure.

    s3://bucket/run      gs://bucket/run      az://account/container/run

Keys, region and endpoint come from the usual places, such as environment variables. The keys need
permission to create, read, list and delete files in the run's folder.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from atoll.blobs import BucketFailed, StoreError
from atoll.blobs.interface import ANY, Body

if TYPE_CHECKING:
    from obstore.store import ObjectStore

RETRY_S = 20.0
SCHEMES = ("s3", "gs", "az")


class BucketBlobs:
    """A store in a bucket. It is thread-safe, but must be opened after a fork, not before."""

    look_s = 0.5

    def __init__(self, address: str, store: ObjectStore | None = None) -> None:
        self.address = address
        self._store = _open(address) if store is None else store

    def create(self, name: str, body: Body) -> bool:
        """See `Blobs`."""
        from obstore.exceptions import AlreadyExistsError

        with self._errors():
            try:
                self._store.put(name, bytes(body), mode="create", use_multipart=False)
            except AlreadyExistsError:
                return False
        return True

    def get(self, name: str, max_bytes: int = ANY) -> bytes | None:
        """See `Blobs`."""
        with self._errors():
            try:
                found = self._store.get(name)
                return b"" if found.meta["size"] > max_bytes else bytes(found.bytes())
            except FileNotFoundError:
                return None

    def names(self, folder: str, after: str = "") -> list[str]:
        """See `Blobs`."""
        with self._errors():
            pages = self._store.list(folder, offset=after or None)
            return sorted(each["path"] for page in pages for each in page)

    def delete(self, names: Iterable[str]) -> None:
        """See `Blobs`."""
        if all_ := list(names):
            # Some providers report files that are already gone.
            with self._errors(), suppress(FileNotFoundError):
                self._store.delete(all_)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        from obstore.exceptions import BaseError

        try:
            yield
        except BaseError as error:
            raise BucketFailed(self.address, error) from error


def _open(address: str) -> Any:
    try:
        from obstore.exceptions import BaseError
        from obstore.store import from_url
    except ImportError as error:
        raise StoreError(f"{address}: to use buckets, run pip install 'atoll[bucket]'") from error
    try:
        return from_url(
            address,
            client_options={"allow_http": True},  # for your own server with an http:// address
            retry_config={"max_retries": 5, "retry_timeout": timedelta(seconds=RETRY_S)},
        )
    except (BaseError, ValueError) as error:
        raise BucketFailed(address, error) from error
