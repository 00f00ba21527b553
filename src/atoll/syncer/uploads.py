"""Keeps track of uploads, and limits the memory that they take in all mergers together.

An upload is one fragment of a pseudo-gradient, or of the initial weights (version 0). Its maximum
size follows from the layout and the run's codec, and is reserved here before any merger accepts a
byte. Version 0 needs no memory, because it goes straight to the store. This module only does the
bookkeeping: the mergers hold the bytes. Everything runs on the control thread.

Guests (untrusted learners) must not be able to block a run by starting uploads. So all guests
together get half of the memory, and their unfinished uploads are dropped when a trusted learner
needs the memory.

An upload arrives in pieces, the *tiles*. It is *unfinished* until it is *sealed*. Its stages are:

    reserved    `Uploads.open` has set its memory aside, and made its `Reserved`
    arriving    a tile is between `Reserved.begin_tile` and `Uploads.end_tile`
    checking    the learner says that it has sent all tiles (its *commit*), and they are checked
    sealed      it is complete, and waits for a merge
    dropped     `Uploads.drop` has freed its memory, which can happen at any stage

`api/commits.py` runs the check, and sets `Reserved.checking` and `Reserved.sealed`.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count

from atoll.common.protocol.constants import Committed
from atoll.core.ids import PseudoGradientId
from atoll.core.reasons import Reason
from atoll.syncer import Refusal
from atoll.syncer.merger.orders import UploadId

FATES_KEPT = 4096
"""How many dropped uploads are remembered with their *fate*, the reason why they were dropped."""
MERGED = Reason("merged")
"""The fate of an upload that was dropped because its merge is done."""

UploadKey = tuple[PseudoGradientId, int]
"""A pseudo-gradient's ID, and the fragment's number."""


@dataclass(eq=False)
class Reserved:
    """The memory reservation and the progress of one upload."""

    key: UploadKey
    id_in_mergers: UploadId
    """What the mergers call it: a serial number, the fragment, and for version 0 a file name."""
    num_bytes: int
    owner: str
    """Whose share of memory it counts against: the learner's or, for a guest, the invite's."""
    is_guest: bool
    touched_s: float = field(default_factory=time.monotonic)
    """When it was opened, or when the transfer of one of its tiles last ended."""
    num_arriving: int = 0
    """How many of the upload's tiles are being received right now."""
    checking: asyncio.Task[Committed] | None = None
    """The task that is checking the upload after its commit, if one is running."""
    sealed: bool = False
    """Whether the upload is complete, checked, and handed to the core."""

    @property
    def id(self) -> PseudoGradientId:
        return self.key[0]

    @property
    def fragment(self) -> int:
        return self.key[1]

    @property
    def is_in_use(self) -> bool:
        """Whether the upload is arriving, being checked, or waiting for a merge."""
        return self.num_arriving != 0 or self.checking is not None or self.sealed

    def begin_tile(self) -> None:
        """Record that a tile is being received, until `Uploads.end_tile` is called for it."""
        self.num_arriving += 1


class Uploads:
    """All uploads that are in the mergers' memory, or on their way there. `on_drop` is called for
    each upload that is dropped.
    """

    def __init__(self, limit_bytes: int, on_drop: Callable[[Reserved], None]) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self._on_drop = on_drop
        self._numbers = count(1)
        self._by_key: dict[UploadKey, Reserved] = {}
        self._by_number: dict[int, Reserved] = {}
        self._fates: OrderedDict[UploadKey, Reason] = OrderedDict()

    def find(self, key: UploadKey) -> Reserved | None:
        """The upload with this key, if it is open."""
        return self._by_key.get(key)

    def open(
        self, key: UploadKey, num_bytes: int, guest_invite: str = "", store_name: str = ""
    ) -> Reserved:
        """Reserve memory for a new upload. Raises Refusal if there is no room.

        This drops the learner's unfinished uploads of older pseudo-gradients of the same fragment.
        `guest_invite` is the name on a guest's invite, and empty for a trusted learner.
        `store_name` is the name under which version 0 is stored, and empty for a pseudo-gradient.
        """
        id, fragment = key
        self._replace_older(id, fragment)
        owner = guest_invite or id.learner
        is_guest = bool(guest_invite)
        self._check_share(owner, is_guest, num_bytes)
        if not is_guest:
            self._evict_guests(num_bytes)
        if self.used_bytes + num_bytes > self.limit_bytes:
            text = f"{self.used_bytes} of {self.limit_bytes} bytes for uploads are in use"
            raise Refusal(503, "memory", f"{text}: try again", retry_s=1)
        self.used_bytes += num_bytes
        id_in_mergers = UploadId(next(self._numbers), fragment, store_name)
        reserved = Reserved(key, id_in_mergers, num_bytes, owner, is_guest)
        self._by_key[key] = self._by_number[id_in_mergers.number] = reserved
        return reserved

    def _replace_older(self, id: PseudoGradientId, fragment: int) -> None:
        """Drop the learner's unfinished uploads of this fragment that are older than `id`.

        Raises Refusal instead if two are newer, since an honest learner sends at most two at once.
        Otherwise pseudo-gradients sent in descending order would pile up.
        """
        unfinished = [
            other.id
            for other in self._by_key.values()
            if not other.sealed and other.id.learner == id.learner and other.fragment == fragment
        ]
        newer = [other for other in unfinished if _sequence_key(other) > _sequence_key(id)]
        if len(newer) >= 2:
            raise Refusal(409, "replaced", "a newer pseudo-gradient has replaced it")
        for other in unfinished:
            if _sequence_key(other) < _sequence_key(id):
                self.drop((other, fragment), Reason("replaced", f"its site is now sending {id}"))

    def _check_share(self, owner: str, is_guest: bool, num_bytes: int) -> None:
        """Raise Refusal if an upload is too much for its owner, or for all guests together.

        One owner's unfinished uploads may take half of the memory, or for a guest half of the
        guests' half.
        """
        uploads, limit_bytes = self._by_key.values(), self.limit_bytes
        if is_guest:
            limit_bytes //= 2
            guests_bytes = sum(upload.num_bytes for upload in uploads if upload.is_guest)
            if guests_bytes + num_bytes > limit_bytes:
                text = f"guests are using {guests_bytes} of their {limit_bytes} bytes for uploads"
                raise Refusal(503, "share", f"{text}: try again", retry_s=1)
        own_bytes = sum(
            upload.num_bytes for upload in uploads if upload.owner == owner and not upload.sealed
        )
        if own_bytes and own_bytes + num_bytes > limit_bytes / 2:  # one upload is always allowed
            text = f"{owner} is already sending {own_bytes} bytes and has reached its limit"
            raise Refusal(503, "share", f"{text}: finish those uploads first", retry_s=1)

    def _evict_guests(self, num_bytes: int) -> None:
        """Drop guests' unfinished uploads, oldest first, until this many bytes are free."""
        for key, upload in list(self._by_key.items()):
            if self.used_bytes + num_bytes <= self.limit_bytes:
                return
            if upload.is_guest and not upload.sealed:
                self.drop(key)

    def end_tile(self, upload_number: int) -> None:
        """Record that the transfer of one of an upload's tiles has ended, successfully or not."""
        reserved = self._by_number.get(upload_number)
        if reserved is not None:
            reserved.num_arriving -= 1
            reserved.touched_s = time.monotonic()

    def drop(self, key: UploadKey, fate: Reason | None = None) -> None:
        """Free an upload's memory. If `fate` is given, it is remembered to answer repeated
        requests.
        """
        reserved = self._by_key.pop(key, None)
        if reserved is not None:
            del self._by_number[reserved.id_in_mergers.number]
            self.used_bytes -= reserved.num_bytes
            self._on_drop(reserved)
        if fate is not None:
            self._fates[key] = fate
            while len(self._fates) > FATES_KEPT:
                self._fates.popitem(last=False)

    def drop_unfinished(self, name: str) -> None:
        """Drop the unfinished uploads of a revoked learner or invite."""
        for key, reserved in list(self._by_key.items()):
            if not reserved.sealed and name in (reserved.owner, reserved.id.learner):
                self.drop(key)

    def drop_initial(self, fragment: int) -> None:
        """Drop the other uploads of a fragment's version 0, once one has been saved."""
        for key, reserved in list(self._by_key.items()):
            is_obsolete = reserved.id_in_mergers.is_initial and reserved.fragment == fragment
            if is_obsolete and not reserved.checking:  # a check drops its upload itself
                self.drop(key)

    def fate(self, key: UploadKey) -> Reason | None:
        """Why an upload was dropped; None if that isn't known."""
        return self._fates.get(key)

    def drop_idle(self, before_s: float) -> list[UploadKey]:
        """Drop uploads that are idle since before this monotonic time, and return their keys."""
        idle = [
            key
            for key, reserved in self._by_key.items()
            if not reserved.is_in_use and reserved.touched_s < before_s
        ]
        for key in idle:
            self.drop(key)
        return idle

    def sizes(self) -> dict[str, int]:
        """The memory in use and the numbers of uploads, for the status."""
        sealed = len([reserved for reserved in self._by_key.values() if reserved.sealed])
        return {
            "limit_bytes": self.limit_bytes,
            "used_bytes": self.used_bytes,
            "arriving": len(self._by_key) - sealed,
            "waiting": sealed,
        }


def _sequence_key(id: PseudoGradientId) -> tuple[int, int]:
    """Sorts a learner's pseudo-gradients, oldest first. Its incarnation grows when it rejoins."""
    return id.incarnation, id.number
