"""Runs the driver's uploads and downloads, including encoding and decoding, in worker threads.

Each result or failure goes to the driver's inbox. These threads never use the core. They read the
model's tensors only for version 0, while `join` is still waiting and training hasn't started.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count

import torch
from torch import Tensor

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import Cut
from atoll.core.learner_state import NON_FINITE
from atoll.learner.model_access import Accepted, DriversModel, TakenCut
from atoll.learner.run_terms import RunTerms
from atoll.links import BadCopyError, GivenUpError, LinkError, RefusedError, is_final
from atoll.links.bulk_connection import Uplink
from atoll.links.transfer_threads import Connection
from atoll.links.transport import Parcel, Transport
from atoll.tensors.published import Published
from atoll.tensors.tile_files import TileFile, packed
from atoll.tensors.tiles import Tile, bytes_of

INITIAL_PAUSE_S = 1.0

log = logging.getLogger("atoll.learner")


@dataclass(frozen=True, slots=True)
class FetchedVersion:
    """A version was downloaded and checked."""

    fragment: int
    published: Published


class Transfers:
    """Runs the driver's uploads and downloads, and passes the results to `tell`."""

    def __init__(
        self,
        transport: Transport,
        terms: RunTerms,
        model: DriversModel,
        tell: Callable[[object], None],
    ):
        self.terms = terms
        self.model = model
        self._tell = tell
        self._stopped = threading.Event()
        self._uplink = Uplink()
        self._initial: dict[int, Tensor] = {}
        """The values that this learner has sent as version 0. They become its copy of that."""
        self.transport = transport
        self.workers = transport.workers

    def stop(self, limit_s: float) -> None:
        """Stop the threads."""
        self._stopped.set()
        self.workers.stop(limit_s)

    # ------------------------------------------------------------ cuts

    def upload(self, cut: Cut, taken: TakenCut) -> None:
        """Encode a cut and send it."""
        self.workers.submit(lambda own: self._tell(self._upload(own, cut, taken)))

    def _upload(self, own: Connection, cut: Cut, taken: TakenCut) -> ev.Uploaded | ev.UploadFailed:
        try:
            with taken.lock:
                if not taken.wanted:
                    raise GivenUpError("this cut isn't needed any more")
                try:
                    payload = self.encoded(taken)
                except ValueError as error:
                    return ev.UploadFailed(cut.id, f"not sent: {error}", True, NON_FINITE)
                again, taken.tried = taken.tried, True
            parcel = Parcel(self.model.layout, cut.fragment, cut, lambda tile: payload[tile].body)
            began_s = time.monotonic()
            self.transport.upload(own, parcel, lambda: taken.wanted, again)
            self._uplink.sent(sum(len(each.raw) for each in payload), began_s, time.monotonic())
        except ValueError as error:  # a garbled answer, not a broken model
            return ev.UploadFailed(cut.id, f"not sent: {error}", False)
        except RefusedError as error:
            return ev.UploadFailed(cut.id, error.sentence, is_final(error), error.code)
        except LinkError as error:
            return ev.UploadFailed(cut.id, str(error), is_final(error))
        return ev.Uploaded(cut.id)

    @torch.no_grad()
    def encoded(self, taken: TakenCut) -> list[TileFile]:
        """A cut's tiles, encoded on first use. Call this with the lock held."""
        if taken.payload is None:
            assert taken.staging is not None, "a cut keeps its copy until it is encoded"
            copied, base, codec = (
                taken.staging.values(),
                taken.base.values,
                self.terms.codecs.uplink,
            )
            try:
                taken.payload = [
                    TileFile.of(tile.codec(codec), self.model.to_upload(tile, copied, base))
                    for tile in self.model.layout.tiles[taken.job.fragment]
                ]
            finally:
                self._free(taken)
        return taken.payload

    def accepted(self, taken: TakenCut, scale: float) -> Accepted:
        """A merged cut's work as the mergers got it, with the `InstallOrder`'s scale."""
        assert taken.payload is not None, "a merged cut was encoded"
        return Accepted(self.model.layout.tiles[taken.job.fragment], taken.payload, scale)

    def forget(self, taken: TakenCut) -> None:
        """Free a cut's memory. If it is being sent, the upload stops at the next tile."""
        taken.wanted = False
        if taken.lock.acquire(blocking=False):  # otherwise it is being encoded, which frees it
            self._free(taken)
            taken.lock.release()

    def _free(self, taken: TakenCut) -> None:
        if taken.staging is not None:
            self.model.give_back(taken.staging)
            taken.staging = None

    def why_late(self, pace_s: float) -> str:
        """A hint if the link is too slow to upload every fragment once every H steps."""
        codec = self.terms.codecs.uplink
        num_bytes = sum(bytes_of(tiles, codec) for tiles in self.model.layout.tiles)
        return self._uplink.why_too_slow(num_bytes, self.terms.protocol.H * pace_s)

    # ------------------------------------------------------------ versions

    def fetch(self, order: fx.Fetch, base: Published | None) -> None:
        """Download the newest version: the one asked for, or a later one."""
        self.workers.submit(lambda own: self._tell(self._fetch(own, order, base)))

    def _fetch(
        self, own: Connection, order: fx.Fetch, base: Published | None
    ) -> FetchedVersion | ev.FetchFailed:
        fragment, version = order.fragment, order.version
        # Before the first download, training hasn't started, and the model may hold version 0.
        own_values = None if order.full else partial(self._own_values, fragment)
        try:
            layout = self.model.layout
            found = self.transport.download(own, layout, fragment, base, version, own_values)
            self._initial.pop(fragment, None)
        except LinkError as error:
            is_bad = isinstance(error, BadCopyError)
            full = is_bad or (isinstance(error, RefusedError) and not error.retryable)
            return ev.FetchFailed(fragment, version, str(error), full)
        if found.version < version:
            why = f"got version {found.version} instead of {version}"
            return ev.FetchFailed(fragment, version, why, False)
        if found.version == version and order.digest and found.digest != order.digest:
            return ev.FetchFailed(fragment, version, "its digest is wrong", True)
        return FetchedVersion(fragment, found)

    def _own_values(self, fragment: int) -> Tensor:
        sent = self._initial.pop(fragment, None)
        return self.model.snapshot(fragment) if sent is None else sent

    # ------------------------------------------------------------ version 0

    def upload_initial(self) -> None:
        """Send this model's weights as the run's version 0."""
        self.workers.submit(lambda own: self._tell(ev.InitialUploaded(self._upload_initial(own))))

    def _upload_initial(self, own: Connection) -> str:
        """Send version 0 of every fragment. Returns why the syncer refused one, if it did."""
        for fragment in range(self.terms.protocol.P):
            values = self._initial[fragment] = self.model.snapshot(fragment)
            for piece in self.model.layout.fragments[fragment].pieces:
                if not all(map(math.isfinite, values[piece.offset : piece.stop].aminmax())):
                    raise ValueError(
                        f"{piece.name} has infinite or NaN values, so the run can't start with "
                        "this model: initialise it. After model.to_empty(...), call "
                        "reset_parameters() on each layer"
                    )
            layout = self.model.layout
            parcel = Parcel(layout, fragment, None, partial(_exact, layout.tiles[fragment], values))
            for attempt in count():
                try:
                    self.transport.upload(
                        own, parcel, lambda: not self._stopped.is_set(), again=attempt > 0
                    )
                    break
                except LinkError as error:
                    if is_final(error):
                        return str(error)
                    log.warning(
                        "can't send fragment %d of the initial weights: %s", fragment, error
                    )
                    self._stopped.wait(INITIAL_PAUSE_S)
        return ""


def _exact(tiles: Sequence[Tile], values: Tensor, number: int) -> memoryview:
    return TileFile.exact(packed(tiles[number], values)).body
