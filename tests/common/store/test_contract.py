"""All stores have to pass these tests."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from atoll.common.store import LateListing, StoreError
from atoll.common.store.bucket import BucketBlobs
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.interface import Blobs, Body
from atoll.common.store.places import check_store
from atoll.simulator.blobs import MemoryBlobs


def bucket(_: Path) -> Blobs:
    memory = pytest.importorskip("obstore.store").MemoryStore()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("atoll.common.store.bucket._open", lambda *_: memory)
        return BucketBlobs("memory:///run")


STORES: dict[str, Callable[[Path], Blobs]] = {
    "bucket": bucket,
    "memory": lambda _: MemoryBlobs(),
    "folder": lambda path: FolderBlobs(path / "run"),
}


@pytest.fixture(params=STORES)
def blobs(request: pytest.FixtureRequest, tmp_path: Path) -> Blobs:
    return STORES[request.param](tmp_path)


def test_name_can_only_be_created_once(blobs: Blobs) -> None:
    assert blobs.create("log/1", b"first")
    assert not blobs.create("log/1", b"second")
    assert blobs.get("log/1") == b"first"
    assert blobs.get("log/2") is None


def test_blob_over_the_limit_is_not_read(blobs: Blobs) -> None:
    blobs.create("in/site-a/1", bytes(100))
    assert blobs.get("in/site-a/1", max_bytes=99) == b""
    assert blobs.get("in/site-a/1", max_bytes=100) == bytes(100)
    assert blobs.get("in/site-a/2", max_bytes=100) is None


def test_one_of_sixteen_writers_wins_each_name(blobs: Blobs) -> None:
    def write(writer: int) -> list[int]:
        body = bytes([writer]) * 4000
        return [number for number in range(20) if blobs.create(f"race/{number}", body)]

    with ThreadPoolExecutor(16) as pool:
        won = list(pool.map(write, range(16)))
    assert sorted(number for each in won for number in each) == list(range(20))
    for writer, numbers in enumerate(won):
        assert all(blobs.get(f"race/{number}") == bytes([writer]) * 4000 for number in numbers)


@pytest.mark.slow
def test_names_of_a_folder_are_sorted(blobs: Blobs) -> None:
    made = [f"in/site-{number % 3}/{number:08d}" for number in range(1001)]
    for name in [*made, "inner/1", "log/1"]:
        assert blobs.create(name, b"")
    assert blobs.names("in") == sorted(made)
    assert blobs.names("in/site-1") == [name for name in sorted(made) if "site-1" in name]
    middle = sorted(made)[500]
    assert blobs.names("in", after=middle) == sorted(made)[501:]
    assert blobs.names("in", middle, 3) == sorted(made)[501:504]
    assert blobs.names("nothing") == []
    assert len(blobs.names("")) == 1003


def test_removed_name_can_be_created_again(blobs: Blobs) -> None:
    blobs.create("f/1", b"a")
    blobs.delete(["f/1", "f/never"])
    assert blobs.get("f/1") is None and blobs.names("f") == []
    assert blobs.create("f/1", b"b")


def test_check_of_a_good_store_leaves_nothing_behind(blobs: Blobs) -> None:
    check_store(blobs)
    assert blobs.names("probe") == []


def test_a_store_that_overwrites_is_refused() -> None:
    class Overwrites(MemoryBlobs):
        def create(self, name: str, body: Body) -> bool:
            self.delete([name])
            return super().create(name, body)

    with pytest.raises(StoreError, match="17 writers create the same file"):
        check_store(Overwrites())


def test_a_store_that_lists_late_is_refused() -> None:
    class Late(MemoryBlobs):
        def names(self, folder: str, after: str = "", most: int = 0) -> list[str]:
            return []

    with pytest.raises(LateListing):
        check_store(Late())
