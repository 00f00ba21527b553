"""Moving a run: it continues in the new place, and can't continue in the old one."""

from __future__ import annotations

import pytest

from atoll.common.store.interface import Body
from atoll.common.store.log import Fenced, RunExists
from atoll.common.store.log.entries import Stopped
from atoll.common.store.log.moving import move_run, moved_to
from atoll.common.store.log.reader import read_run
from atoll.common.store.log.writer import begin_run, take_over
from atoll.simulator.blobs import MemoryBlobs


def test_moved_run_continues_in_its_new_place_and_the_old_syncer_stops() -> None:
    old, new, heard = MemoryBlobs(), MemoryBlobs(), list[tuple[int, int]]()
    owner = begin_run(old, "reef", {"P": 2})
    old.create("f/00/00000001-0001-000001.step.0000", b"bytes")
    old.create("in/site-a/0/1", b"a letter")
    move_run(old, new, "s3://runs/reef", lambda done, of: heard.append((done, of)))
    with pytest.raises(Fenced):
        owner.append([])
    assert moved_to(read_run(old)) == "s3://runs/reef"
    assert new.get("f/00/00000001-0001-000001.step.0000") == b"bytes" and new.names("in") == []
    assert heard[-1] == (len(heard), len(heard))
    following = take_over(new, read_run(new))
    following.append([Stopped(has_ended=False)])
    assert moved_to(read_run(new)) == "", "it goes on there"


def test_run_can_be_moved_while_its_syncer_writes() -> None:
    class Busy(MemoryBlobs):
        def create(self, name: str, body: Body) -> bool:
            if name.startswith("log/") and writes:
                writes.pop()
                owner.append([])
            return super().create(name, body)

    writes: list[None] = []
    old, new = Busy(), MemoryBlobs()
    owner = begin_run(old, "reef", {})
    writes = [None]
    move_run(old, new, "there", lambda *_: None)
    assert moved_to(read_run(old)) == "there"


def test_interrupted_move_can_be_repeated() -> None:
    old, new = MemoryBlobs(), MemoryBlobs()
    begin_run(old, "reef", {})
    old.create("f/00/00000001-0001-000001.step.0000", b"bytes")

    def breaks(done: int, _: int) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        move_run(old, new, "there", breaks)
    move_run(old, new, "there", lambda *_: None)
    assert read_run(new).end.number == read_run(old).end.number
    with pytest.raises(RunExists, match="already contains a run"):
        move_run(old, new, "elsewhere", lambda *_: None)
