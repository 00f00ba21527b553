"""Follows a run without taking part: downloads the merged model, for evaluation and export.

A follower uses an observer's pass, so it can't change anything. `poll` blocks until it has
the newest versions, or times out. Every version is checked against its digest.
"""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Mapping
from contextlib import AbstractContextManager, closing

from torch import Tensor

from atoll.access.invite import Invite
from atoll.blobs import StoreError
from atoll.blobs.places import store_at
from atoll.learner.run_terms import FirstContact, RunTerms
from atoll.links import BadCopyError, LinkBrokenError, LinkError, RefusedError
from atoll.links.endpoint import Endpoint, endpoint_of
from atoll.links.over_network import NetworkTransport
from atoll.run_log import OtherRun
from atoll.run_log.identity import check_run
from atoll.run_log.versions import Following
from atoll.tensors import Layout
from atoll.tensors.flat import scatter_
from atoll.tensors.published import Published

NUM_CONNECTIONS = 3
PAUSE_S = 0.2
CLOSE_S = 2.0


class Follower(AbstractContextManager["Follower"]):
    """The newest downloaded version of each fragment. Created by `follow_run`."""

    def __init__(self, layout: Layout):
        self.layout = layout
        self._held: dict[int, Published] = {}

    def poll(self, timeout_s: float = 60.0) -> tuple[int, ...]:
        """Download newer versions. Returns each fragment's version number.

        Raises LinkBrokenError or RefusedError on a permanent error or a timeout.
        """
        until_s = time.monotonic() + timeout_s
        while True:
            try:
                self._fetch()
                return self.versions
            except (LinkBrokenError, RefusedError) as error:
                if not error.retryable or time.monotonic() > until_s:
                    raise
            time.sleep(PAUSE_S)

    @abstractmethod
    def _fetch(self) -> None:
        """Update `_held`, without retrying on failure."""

    @abstractmethod
    def close(self) -> None:
        """Close the connections."""

    @property
    def versions(self) -> tuple[int, ...]:
        """The version of each fragment, -1 for none."""
        fragments = range(self.layout.num_fragments)
        return tuple(self._held[f].version if f in self._held else -1 for f in fragments)

    def published(self, fragment: int) -> Published:
        """A fragment's newest downloaded version. Don't write to its values."""
        return self._held[fragment]

    def load_into(self, tensors: Mapping[str, Tensor]) -> None:
        """Write the model into these tensors, which are keyed by canonical name."""
        for fragment, published in self._held.items():
            scatter_(self.layout, fragment, published.values, tensors)

    def __exit__(self, *_: object) -> None:
        self.close()


class _SyncerFollower(Follower):
    """Downloads from the syncer."""

    def __init__(self, endpoint: Endpoint, terms: RunTerms, layout: Layout):
        super().__init__(layout)
        self._crashes: list[BaseException] = []
        self._transport = NetworkTransport(
            endpoint, self._crashes.append, num_connections=NUM_CONNECTIONS
        )
        self._own = self._transport.connect()
        self._codec = terms.codecs.downlink

    def _fetch(self) -> None:
        for fragment, whole in enumerate(self.layout.fragments):
            if self._crashes:
                raise LinkError("a transfer failed unexpectedly") from self._crashes[0]
            base = self._held.get(fragment)
            try:
                newest = self._transport.download(self._own, fragment, whole, self._codec, base)
            except BadCopyError:
                if base is None:
                    raise
                newest = self._transport.download(self._own, fragment, whole, self._codec, None)
            self._held[fragment] = newest

    def close(self) -> None:
        """See `Follower`."""
        self._transport.workers.stop(CLOSE_S)
        self._own.close()


class _LogFollower(Follower):
    """Reads the run's log in a bucket. A read-only key is enough."""

    def __init__(self, invite: Invite):
        self._blobs, self._run_id = store_at(invite.store), invite.run_id
        check_run(self._blobs, self._run_id)
        self._log = Following(self._blobs)
        super().__init__(self._log.parameters.layout)

    def _fetch(self) -> None:
        try:
            check_run(self._blobs, self._run_id)
            self._log.poll()
        except OtherRun as error:
            raise LinkError(str(error)) from error
        except StoreError as error:
            raise LinkBrokenError(str(error)) from error
        held = self._log.parameters.held
        self._held = {fragment: each.published for fragment, each in held.items()}

    def close(self) -> None:
        """See `Follower`. There is nothing to close."""


def follow_run(invite: Invite, timeout_s: float = 60.0, proxy: str = "") -> Follower:
    """A follower for the run in this invite. Raises LinkError with the address and reason."""
    if invite.store:
        try:
            return _LogFollower(invite)
        except StoreError as error:
            raise LinkError(f"run {invite.run!r} in {invite.store}: {error}") from error
    endpoint = endpoint_of(invite.watch_only(), proxy)
    with closing(FirstContact(endpoint, time.monotonic() + timeout_s)) as syncer:
        terms, layout = syncer.terms(), syncer.layout()
    if layout is None:
        raise LinkError(
            f"run {endpoint.run!r} at {endpoint} has no model yet: a learner has to join first"
        )
    return _SyncerFollower(endpoint, terms, layout)
