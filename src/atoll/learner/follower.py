"""Downloads a run's merged model without taking part in the run, for evaluation and export.

A follower uses a read-only pass (the credential in an invite), so it can't change anything. `poll`
blocks until it has the newest versions, or times out. Every version is checked against its digest.
A model is divided into fragments, and each fragment is stored as several files, called tiles.
The `Layout` says which parts of which tensors each tile holds.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import AbstractContextManager, closing
from functools import partial
from typing import TypeVar

from torch import Tensor

from atoll.common.links import BadCopyError, LinkBrokenError, LinkError, RefusedError
from atoll.common.links.endpoint import endpoint_of
from atoll.common.links.over_network import NetworkTransport
from atoll.common.links.over_store import StoreTransport
from atoll.common.links.transfer_threads import Connection
from atoll.common.links.transport import NEWEST, Transport
from atoll.common.protocol.invite import Invite
from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.log import OtherRun
from atoll.common.store.log.chain import Chain
from atoll.common.store.log.identity import check_run
from atoll.errors import is_temporary
from atoll.learner.first_contact import FirstContact
from atoll.tensors import Layout
from atoll.tensors.flat import scatter_
from atoll.tensors.published import Published
from atoll.tensors.tiles import Tile

NUM_CONNECTIONS = 3
RETRY_PAUSE_S = 0.2
CLOSE_TIMEOUT_S = 2.0

T = TypeVar("T")


class Follower(AbstractContextManager["Follower"]):
    """Holds the newest downloaded version of each fragment. Created by `follow_run`."""

    def __init__(self, transport: Transport, layout: Layout):
        self.layout = layout
        self._transport, self._connection = transport, transport.connect()
        self._held: dict[int, Published] = {}
        """The version number and values of each fragment that has been downloaded."""

    def poll(self, timeout_s: float = 60.0) -> tuple[int, ...]:
        """Download newer versions. Returns each fragment's version number.

        Raises LinkBrokenError or RefusedError on a permanent error or a timeout.
        """
        _with_retries(self._fetch, timeout_s)
        return self.versions

    def _fetch(self) -> None:
        self._check_store_holds_run()
        for fragment in range(self.layout.num_fragments):
            # `at_least` is the oldest version to accept. `NEWEST` makes the transport read the
            # run's log to its end. That also finds the newest versions of the other fragments, so
            # it is only needed for the first.
            at_least = NEWEST if fragment == 0 else 0
            download = partial(self._transport.download, self._connection, self.layout, fragment)
            try:
                self._held[fragment] = download(self._held.get(fragment), at_least)
            except BadCopyError:
                if fragment not in self._held:
                    raise
                # The changes don't fit the version that we hold, so download a full copy.
                self._held[fragment] = download(None, at_least)

    def _check_store_holds_run(self) -> None:
        """Raise if the store now holds another run. A syncer needs no such check, because it would
        reject this run's pass.
        """
        try:
            if isinstance(self._transport, StoreTransport):
                check_run(self._transport.store(), self._transport.endpoint.run_id)
        except OtherRun as error:
            raise LinkError(str(error), retryable=False) from error
        except StoreError as error:
            raise LinkBrokenError(str(error)) from error

    def newest_chain(self, fragment: int, timeout_s: float) -> Chain:
        """Look up which files make up a fragment's newest version: a full copy, and the changes
        since. Pass the result to `download_tiles`, to read a model that is too large for `poll`.
        """
        no_known_version = -1
        return _with_retries(
            partial(self._transport.chain, self._connection, fragment, no_known_version, NEWEST),
            timeout_s,
        )

    def download_tiles(
        self,
        chain: Chain,
        fragment: int,
        numbers: Sequence[int],
        on_tile: Callable[[Tile, Tensor], None],
        timeout_s: float,
        bf16_names: Container[str] = (),
    ) -> None:
        """Download the tiles with these `numbers`, without keeping them.

        `on_tile` is called with each tile and its values, from any thread. The tensors in
        `bf16_names` may arrive rounded to bf16. Raises LinkError or TileDamaged.
        """
        transport, tiles = self._transport, self.layout.tiles[fragment]

        def read(connection: Connection, number: int) -> None:
            reader = transport.reader(connection, self.layout, fragment, number)
            tile = tiles[number]
            tensor_names = [span.piece.name for span in tile.spans]
            download = partial(
                reader.download_values,
                chain,
                tile,
                is_served=transport.is_served,  # unlike a store, a syncer can add up the changes
                in_bf16=all(name in bf16_names for name in tensor_names),
            )
            on_tile(tile, _with_retries(download, timeout_s))

        # The pool of download threads calls `read` for each tile, on several connections at once.
        transport.down.carry(self._connection, numbers, read)

    def close(self) -> None:
        """Close the connections."""
        self._transport.stop(CLOSE_TIMEOUT_S)
        self._connection.close()
        self._transport.close()

    @property
    def versions(self) -> tuple[int, ...]:
        """The version of each fragment, -1 for none."""
        fragments = range(self.layout.num_fragments)
        return tuple(
            self._held[number].version if number in self._held else -1 for number in fragments
        )

    def load_into(self, tensors: Mapping[str, Tensor]) -> None:
        """Write the model into these tensors, which are keyed by their names in `layout`."""
        for fragment, published in self._held.items():
            scatter_(self.layout, fragment, published.values, tensors)

    def __exit__(self, *_: object) -> None:
        self.close()


def _with_retries(work: Callable[[], T], timeout_s: float) -> T:
    """Call `work`, and retry after temporary errors for up to `timeout_s`."""
    until_s = time.monotonic() + timeout_s
    while True:
        try:
            return work()
        except (LinkBrokenError, RefusedError) as error:
            if not error.retryable or time.monotonic() > until_s:
                raise
        time.sleep(RETRY_PAUSE_S)


def follow_run(
    invite: Invite,
    timeout_s: float = 60.0,
    files: Blobs | None = None,
    layout: Layout | None = None,
) -> Follower:
    """Return a follower for the run in this invite. Raises LinkError with the address and reason.

    It reads the run's store directly if the invite names one, or if the store is given as `files`.
    That needs no syncer, and a read-only key is enough. If `layout` is given, it isn't read from
    the store's log.
    """
    endpoint = endpoint_of(invite.watch_only())
    if invite.store or files is not None:
        transport = StoreTransport(endpoint, num_connections=NUM_CONNECTIONS, files=files)
        try:
            check_run(transport.store(), invite.run_id)
            return Follower(transport, layout or transport.layout())
        except StoreError as error:
            place = f" in {invite.store}" if invite.store else ""
            raise LinkError(f"run {invite.run!r}{place}: {error}", is_temporary(error)) from error
    with closing(FirstContact(endpoint, time.monotonic() + timeout_s)) as syncer:
        layout = syncer.layout()
    if layout is None:
        raise LinkError(
            f"run {endpoint.run!r} at {endpoint} has no model yet: a site has to join first"
        )
    return Follower(NetworkTransport(endpoint, num_connections=NUM_CONNECTIONS), layout)
