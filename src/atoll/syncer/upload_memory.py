"""Memory for uploads: parcels (contributions and version 0) that arrive in parts.

The layout and codec give the exact size of a parcel before it takes any memory. All contributions
share one limit. Version 0 doesn't count, because it comes first, and the run needs three times as
much memory later anyway. Each part is checked in its own memory before it is copied into the
parcel, so a broken one does no harm. While a worker uses a parcel, it is pinned, and its memory
isn't reused. Thread-safe.
"""

from __future__ import annotations

import threading
import time
from collections import Counter, OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from zlib import crc32

import torch

from atoll.core.ids import CutId
from atoll.syncer import Refusal
from atoll.tensors.raw_bytes import byte_view
from atoll.wire.protocol import part_at

FATES_KEPT = 4096
MERGED = "merged"
MOST_PARTS = 16
"""The limit per learner at a time. It sends six, and may resend them after a lost connection."""

UploadKey = tuple[CutId, int]
"""A cut, and the fragment's number."""


@dataclass(eq=False)
class UploadBuffer:
    """One upload. `crcs` are those of the parts that are here, `claims` also of those being copied.
    `sealed`: complete, checked and known to the core.
    """

    place: UploadKey
    body: memoryview
    """All bytes. Only use them while pinned."""
    owner: str
    """Whose share it counts towards: its learner, or a guest's invite, which may have many."""
    touched_s: float = field(default_factory=time.monotonic)
    claims: dict[int, int] = field(default_factory=dict)
    crcs: dict[int, int] = field(default_factory=dict)
    sealed: bool = False
    dropped: bool = False
    pins: int = 0

    def check_wanted(self) -> None:
        """Raise Refusal if it was dropped, so that a slow sender can't hold on to its memory."""
        if self.dropped:
            raise Refusal(409, "stale", "this upload was dropped: start again")


class UploadMemory:
    """All parcels, and their shared memory."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self._lock = threading.RLock()
        self._parcels: dict[UploadKey, UploadBuffer] = {}
        self._fates: OrderedDict[UploadKey, tuple[str, str]] = OrderedDict()
        self._free: dict[int, list[memoryview]] = {}
        self._free_bytes = 0
        self._num_parts = Counter[str]()
        self._guests_scratch = Counter[str]()
        self._allocated: set[UploadBuffer] = set()
        """Contributions that hold memory, including dropped ones that are still pinned."""

    # ------------------------------------------------------------ memory

    def _take(self, num_bytes: int) -> memoryview:
        """Memory of this size, reused if possible. The caller holds the lock."""
        if self.used_bytes + num_bytes > self.limit_bytes:
            text = f"{self.used_bytes} of {self.limit_bytes} bytes for uploads are in use"
            raise Refusal(503, "memory", f"{text}: try again", 1)
        self.used_bytes += num_bytes
        if kept := self._free.get(num_bytes):
            self._free_bytes -= num_bytes
            return kept.pop()
        if self.used_bytes + self._free_bytes > self.limit_bytes:  # release cached pieces
            self._free, self._free_bytes = {}, 0
        return _fresh(num_bytes)

    def _give(self, buffer: memoryview) -> None:
        self.used_bytes -= len(buffer)
        self._free.setdefault(len(buffer), []).append(buffer)
        self._free_bytes += len(buffer)

    @contextmanager
    def scratch(self, learner: str, num_bytes: int, guest: str = "") -> Iterator[memoryview]:
        """Memory for one part, taken before it arrives. `guest` is the name in its invite."""
        with self._lock:
            if self._num_parts[learner] >= MOST_PARTS:
                text = f"{learner} is already sending {MOST_PARTS} parts, the limit per learner"
                raise Refusal(503, "share", f"{text}: finish them first", 1)
            if guest and self._guests_scratch[guest] > self.limit_bytes / 8:
                raise Refusal(503, "share", f"{guest} is sending too many parts: try again", 1)
            buffer = self._take(num_bytes)
            self._guests_scratch[guest] += num_bytes
            self._num_parts[learner] += 1
        try:
            yield buffer
        finally:
            with self._lock:
                self._num_parts[learner] -= 1
                self._num_parts += Counter()  # forgets learners without parts
                self._guests_scratch[guest] -= num_bytes
                self._give(buffer)

    # ------------------------------------------------------------ parcels

    def find(self, place: UploadKey) -> UploadBuffer | None:
        """The parcel at this place."""
        with self._lock:
            return self._parcels.get(place)

    def open(self, place: UploadKey, num_bytes: int, guest: str = "") -> UploadBuffer:
        """The parcel at this place, created if necessary. A new one replaces unfinished uploads of
        older cuts of the same learner and fragment. Raises Refusal if there is no room.
        """
        cut, fragment = place
        with self._lock:
            if place not in self._parcels:
                unfinished = [
                    other
                    for (other, of), each in self._parcels.items()
                    if not each.sealed and (other.learner, of) == (cut.learner, fragment)
                ]
                # Otherwise cuts with falling numbers would pile up. A learner sends two at most.
                if len([other for other in unfinished if _age(other) > _age(cut)]) >= 2:
                    raise Refusal(409, "replaced", "a newer cut has replaced it")
                for other in unfinished:
                    if _age(other) < _age(cut):
                        self.drop((other, fragment), "replaced", f"its learner now sends {cut}")
                owner = guest or cut.learner
                if _is_initial(place):
                    self._parcels[place] = UploadBuffer(place, _fresh(num_bytes), owner)
                else:
                    self._check_share(owner, num_bytes)
                    self._parcels[place] = UploadBuffer(place, self._take(num_bytes), owner)
                    self._allocated.add(self._parcels[place])
            return self._parcels[place]

    def _check_share(self, owner: str, num_bytes: int) -> None:
        """Limit the unfinished uploads of one owner. A single one is always allowed."""
        mine = sum(len(e.body) for e in self._allocated if e.owner == owner and not e.sealed)
        if mine and mine + num_bytes > self.limit_bytes / 2:
            text = f"{owner} is already sending {mine} bytes, which is its share"
            raise Refusal(503, "share", f"{text}: finish them first", 1)

    @contextmanager
    def pinned(self, parcel: UploadBuffer) -> Iterator[None]:
        """Keep its memory while it is read or written."""
        with self._lock:
            parcel.check_wanted()
            parcel.pins += 1
        try:
            yield
        finally:
            with self._lock:
                parcel.pins -= 1
                self._give_unused(parcel)

    def _give_unused(self, parcel: UploadBuffer) -> None:
        if parcel.dropped and parcel.pins == 0 and not _is_initial(parcel.place):
            self._allocated.remove(parcel)
            self._give(parcel.body)

    def keep(self, parcel: UploadBuffer, index: int, body: memoryview, crc: int) -> None:
        """Check a part, and copy it into the parcel; on a worker, with a pin."""
        found = crc32(body)
        if found != crc:
            text = f"the crc32 of part {index} is {found:08x}, not {crc:08x}: send it again"
            raise Refusal(422, "checksum", text)
        with self._lock:
            kept = parcel.claims.get(index)
            if kept is not None and kept != found:
                raise Refusal(
                    409, "conflict", f"part {index} was already received with different bytes"
                )
            if kept is not None or parcel.dropped:
                return
            # Claim it before copying. If the same part comes twice at once, the second is ignored.
            parcel.claims[index] = found
        part_at(parcel.body, index)[:] = body
        parcel.crcs[index] = found

    def seal(self, parcel: UploadBuffer) -> None:
        """Mark it as complete and checked. Raises Refusal if a newer one has replaced it."""
        with self._lock:
            if parcel.dropped:
                raise Refusal(409, "replaced", "a newer cut has replaced it")
            parcel.sealed = True

    def sealed(self, place: UploadKey) -> memoryview:
        """The bytes of a contribution for its merge. They stay until it is dropped."""
        with self._lock:
            parcel = self._parcels[place]
            assert parcel.sealed, "only what is complete is merged"
            return parcel.body

    def drop(self, place: UploadKey, code: str = "", sentence: str = "") -> None:
        """Free this memory. Remember for a while what became of the upload."""
        with self._lock:
            parcel = self._parcels.pop(place, None)
            if parcel is not None:
                parcel.dropped = True
                self._give_unused(parcel)
            if code:
                self._fates[place] = (code, sentence)
                while len(self._fates) > FATES_KEPT:
                    self._fates.popitem(last=False)

    def drop_unfinished(self, name: str) -> None:
        """Drop the unfinished uploads of a revoked learner or invite."""
        with self._lock:
            for place, each in list(self._parcels.items()):
                if not each.sealed and name in (each.owner, place[0].learner):
                    self.drop(place)

    def fate(self, place: UploadKey) -> tuple[str, str]:
        """What became of a dropped parcel; an empty code if that is unknown."""
        with self._lock:
            return self._fates.get(place, ("", ""))

    def forget_idle(self, before_s: float) -> list[UploadKey]:
        """Drop stalled uploads, and return which ones they were."""
        with self._lock:
            idle = [
                place
                for place, each in self._parcels.items()
                if not each.sealed and each.pins == 0 and each.touched_s < before_s
            ]
            for place in idle:
                self.drop(place)
            return idle

    def sizes(self) -> dict[str, int]:
        """For the status page."""
        with self._lock:
            sealed = len([1 for each in self._parcels.values() if each.sealed])
            return {
                "limit_bytes": self.limit_bytes,
                "used_bytes": self.used_bytes,
                "arriving": len(self._parcels) - sealed,
                "waiting": sealed,
            }


def _fresh(num_bytes: int) -> memoryview:
    """Uninitialised memory: zeroing is slow, and all of it is written before it is read."""
    return byte_view(torch.empty(num_bytes, dtype=torch.uint8))


def _is_initial(place: UploadKey) -> bool:
    """Cuts are numbered from 1."""
    return place[0].number == 0


def _age(cut: CutId) -> tuple[int, int]:
    return cut.incarnation, cut.number
