"""Memory for uploads: contributions and version 0, which arrive in parts.

The layout and codec determine an upload's exact size before any memory is allocated. All
contributions share one limit. Version 0 doesn't count, because it comes first, and the run needs
three times as much memory later anyway.

Each part is checked in scratch memory before it is copied into its upload, so a corrupt part does
no harm. An upload is pinned while in use, so that its memory isn't reused. Thread-safe.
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
MAX_PARTS = 16
"""How many parts one learner may send at once. It normally sends six, but may resend them after a
lost connection."""

UploadKey = tuple[CutId, int]
"""A cut, and the fragment's number."""


@dataclass(eq=False)
class UploadBuffer:
    """One upload.

    `crcs` holds the checksums of the parts in `body`. `claims` also includes parts that are still
    being copied. `sealed` means complete, checked, and handed to the core.
    """

    key: UploadKey
    body: memoryview
    """The upload's bytes. Only use them while the upload is pinned."""
    owner: str
    """Whose share of memory it counts against: the learner's or, for a guest, the invite's."""
    touched_s: float = field(default_factory=time.monotonic)
    claims: dict[int, int] = field(default_factory=dict)
    crcs: dict[int, int] = field(default_factory=dict)
    sealed: bool = False
    dropped: bool = False
    pins: int = 0

    def check_wanted(self) -> None:
        """Raise Refusal if the upload was dropped, so that a slow sender can't tie up memory."""
        if self.dropped:
            raise Refusal(409, "stale", "this upload was dropped: start again")


class UploadMemory:
    """All uploads, and their shared memory."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self._lock = threading.RLock()
        self._uploads: dict[UploadKey, UploadBuffer] = {}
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
        """Reserve memory for one part before it arrives. `guest` is the name on the invite."""
        with self._lock:
            if self._num_parts[learner] >= MAX_PARTS:
                text = f"{learner} is already sending {MAX_PARTS} parts, the limit per learner"
                raise Refusal(503, "share", f"{text}: finish those uploads first", 1)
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

    # ------------------------------------------------------------ uploads

    def find(self, key: UploadKey) -> UploadBuffer | None:
        """The upload with this key, if it is in memory."""
        with self._lock:
            return self._uploads.get(key)

    def open(self, key: UploadKey, num_bytes: int, guest: str = "") -> UploadBuffer:
        """The upload with this key, created if necessary. A new one replaces unfinished uploads of
        that learner's older cuts of the same fragment. Raises Refusal if there is no room.
        """
        cut, fragment = key
        with self._lock:
            if key not in self._uploads:
                unfinished = [
                    other
                    for (other, of), each in self._uploads.items()
                    if not each.sealed and (other.learner, of) == (cut.learner, fragment)
                ]
                # Otherwise cuts sent in descending order would pile up. Learners send two at most.
                if len([other for other in unfinished if _age(other) > _age(cut)]) >= 2:
                    raise Refusal(409, "replaced", "a newer cut has replaced it")
                for other in unfinished:
                    if _age(other) < _age(cut):
                        self.drop(
                            (other, fragment), "replaced", f"its learner is now sending {cut}"
                        )
                owner = guest or cut.learner
                if _is_initial(key):
                    self._uploads[key] = UploadBuffer(key, _fresh(num_bytes), owner)
                else:
                    self._check_share(owner, num_bytes)
                    self._uploads[key] = UploadBuffer(key, self._take(num_bytes), owner)
                    self._allocated.add(self._uploads[key])
            return self._uploads[key]

    def _check_share(self, owner: str, num_bytes: int) -> None:
        """Limit the memory used by one owner's unfinished uploads. One upload is always allowed."""
        mine = sum(len(e.body) for e in self._allocated if e.owner == owner and not e.sealed)
        if mine and mine + num_bytes > self.limit_bytes / 2:
            text = f"{owner} is already sending {mine} bytes and has reached its limit"
            raise Refusal(503, "share", f"{text}: finish those uploads first", 1)

    @contextmanager
    def pinned(self, upload: UploadBuffer) -> Iterator[None]:
        """Keep an upload's memory from being reused while it is read or written."""
        with self._lock:
            upload.check_wanted()
            upload.pins += 1
        try:
            yield
        finally:
            with self._lock:
                upload.pins -= 1
                self._give_unused(upload)

    def _give_unused(self, upload: UploadBuffer) -> None:
        if upload.dropped and upload.pins == 0 and not _is_initial(upload.key):
            self._allocated.remove(upload)
            self._give(upload.body)

    def keep(self, upload: UploadBuffer, index: int, body: memoryview, crc: int) -> None:
        """Check a part, and copy it into the upload. Call it on a worker, while pinned."""
        found = crc32(body)
        if found != crc:
            text = f"the crc32 of part {index} is {found:08x}, not {crc:08x}: send it again"
            raise Refusal(422, "checksum", text)
        with self._lock:
            kept = upload.claims.get(index)
            if kept is not None and kept != found:
                raise Refusal(
                    409, "conflict", f"part {index} was already received with different bytes"
                )
            if kept is not None or upload.dropped:
                return
            # Claim it before copying. Then a concurrent duplicate of this part is ignored.
            upload.claims[index] = found
        part_at(upload.body, index)[:] = body
        upload.crcs[index] = found

    def seal(self, upload: UploadBuffer) -> None:
        """Mark an upload as complete and checked. Raises Refusal if a newer one has replaced it."""
        with self._lock:
            if upload.dropped:
                raise Refusal(409, "replaced", "a newer cut has replaced it")
            upload.sealed = True

    def sealed(self, key: UploadKey) -> memoryview:
        """A contribution's bytes, for merging. They remain valid until the upload is dropped."""
        with self._lock:
            upload = self._uploads[key]
            assert upload.sealed, "only complete uploads are merged"
            return upload.body

    def drop(self, key: UploadKey, code: str = "", sentence: str = "") -> None:
        """Free an upload's memory. With a `code`, remember its fate for repeated requests."""
        with self._lock:
            upload = self._uploads.pop(key, None)
            if upload is not None:
                upload.dropped = True
                self._give_unused(upload)
            if code:
                self._fates[key] = (code, sentence)
                while len(self._fates) > FATES_KEPT:
                    self._fates.popitem(last=False)

    def drop_unfinished(self, name: str) -> None:
        """Drop the unfinished uploads of a revoked learner or invite."""
        with self._lock:
            for key, each in list(self._uploads.items()):
                if not each.sealed and name in (each.owner, key[0].learner):
                    self.drop(key)

    def fate(self, key: UploadKey) -> tuple[str, str]:
        """What became of a dropped upload; an empty code if that is unknown."""
        with self._lock:
            return self._fates.get(key, ("", ""))

    def forget_idle(self, before_s: float) -> list[UploadKey]:
        """Drop stalled uploads, and return their keys."""
        with self._lock:
            idle = [
                key
                for key, each in self._uploads.items()
                if not each.sealed and each.pins == 0 and each.touched_s < before_s
            ]
            for key in idle:
                self.drop(key)
            return idle

    def sizes(self) -> dict[str, int]:
        """For the status page."""
        with self._lock:
            sealed = len([1 for each in self._uploads.values() if each.sealed])
            return {
                "limit_bytes": self.limit_bytes,
                "used_bytes": self.used_bytes,
                "arriving": len(self._uploads) - sealed,
                "waiting": sealed,
            }


def _fresh(num_bytes: int) -> memoryview:
    """Uninitialised memory: zeroing is slow, and all of it is written before it is read."""
    return byte_view(torch.empty(num_bytes, dtype=torch.uint8))


def _is_initial(key: UploadKey) -> bool:
    """Whether this is version 0. It uses cut number 0, because real cuts start at 1."""
    return key[0].number == 0


def _age(cut: CutId) -> tuple[int, int]:
    return cut.incarnation, cut.number
