"""A learner that doesn't train: it follows the protocol, and sends random numbers.

It uses the connections and the transport of real learners.
"""

from __future__ import annotations

import hashlib
import json
import time
from collections import deque

import msgspec
import torch
from torch import Tensor
from websockets.sync.client import connect

from atoll.access.invite import Invite
from atoll.core.ids import Cut, CutId
from atoll.core.messages import FragmentNews, News, Standing
from atoll.core.syncer_state import INITIAL
from atoll.learner.run_terms import FirstContact
from atoll.links.endpoint import endpoint_of
from atoll.links.over_network import NetworkTransport
from atoll.links.transport import Parcel, parcel_of
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.codecs import encode
from atoll.tensors.raw_bytes import byte_view
from atoll.wire.frames import decode
from atoll.wire.frames import encode as frame_of
from atoll.wire.protocol import CONTRIBUTION, CONTROL, SYNCER_FRAME_BYTES

JOIN_S = 60.0
STEP_TOKENS = 100


def layout_of(num_fragments: int, fragment_numel: int) -> Layout:
    """A layout in which every fragment is one matrix."""
    assert fragment_numel % 1024 == 0
    shape = (fragment_numel // 1024, 1024)
    specs = [TensorSpec(f"t{index}", shape, "matrix") for index in range(num_fragments)]
    return Layout.from_specs(specs, num_fragments)


class Displacement:
    """An encoded difference that is sent for every cut, so that encoding takes no time."""

    def __init__(self, numel: int, seed: int = 0) -> None:
        dice = torch.Generator().manual_seed(seed)
        self.payload = encode("bf16", 1e-3 * torch.randn(numel, generator=dice))
        self.body = byte_view(self.payload)
        self.sha256 = hashlib.sha256(self.body).hexdigest()

    def parcel(self, cut: Cut) -> Parcel:
        """What the driver would send. The digest is only computed once."""
        said = {"cut": msgspec.to_builtins(cut), "codec": "bf16"}
        said |= {"bytes": self.body.nbytes, "sha256": self.sha256}
        place = CONTRIBUTION.format(cut=cut.id, fragment=cut.fragment)
        return Parcel(place, self.body, json.dumps(said).encode())


class Scripted:
    """One learner with real connections. `num_connections` send parts at the same time."""

    def __init__(self, invite: Invite, name: str, layout: Layout, num_connections: int = 1) -> None:
        self.endpoint = endpoint_of(invite)
        self.name = name
        self.layout = layout
        self.crashes: list[BaseException] = []
        self.transport = NetworkTransport(
            self.endpoint, self.crashes.append, num_connections=num_connections
        )
        self.own = self.transport.connect()
        self.incarnation = self.step = self.cuts = self.num_dropped = 0
        self.calls: deque[FragmentNews] = deque()
        self.called: dict[int, int] = {}
        self.heard = (0, 0)
        self.said = 0
        self.pace_s = 0.05
        """The step time that it claims."""
        self.versions: dict[int, int] = {}
        self.digests: dict[int, str] = {}
        self.news: deque[int] = deque()
        """Fragments with a new version."""
        self._through: dict[int, int] = {}
        self._begun = False
        self._called_s: dict[int, float] = {}
        self.rounds_s: list[float] = []
        """The time from hearing each call to hearing of its version."""

    # ------------------------------------------------------------ control

    def join(self, theta: Tensor) -> None:
        """Join. If this learner has to send version 0, `theta` is that of every fragment."""
        first_contact = FirstContact(self.endpoint, time.monotonic() + JOIN_S)
        first_contact.agree(self.layout)
        first_contact.close()
        scheme = "ws" if self.endpoint.tls is None else "wss"
        self.socket = connect(
            f"{scheme}://{self.endpoint.addresses[0]}{self.endpoint.path(CONTROL)}",
            ssl=self.endpoint.tls,
            additional_headers=self.endpoint.headers(),
            proxy=None,
            compression=None,
            max_size=SYNCER_FRAME_BYTES,
            ping_interval=None,
            max_queue=None,  # unread messages must not delay pongs
        )
        self.say()
        has_sent = False
        while not self._begun:
            if self.hear(JOIN_S).initialise and not has_sent:
                has_sent = True
                parcel_bytes = encode("fp32", theta)
                for fragment in range(self.layout.num_fragments):
                    parcel = parcel_of(fragment, "fp32", parcel_bytes)
                    self.transport.upload(self.own, parcel, lambda: True, again=False)

    def say(self, *sending: Cut) -> None:
        """Send the learner's state."""
        self.said += 1
        standing = Standing(
            self.name,
            f"process of {self.name}",
            self.layout.fingerprint(),
            self.said,
            self.incarnation,
            *self.heard,
            step=self.step,
            tokens=self.step * STEP_TOKENS,
            pace_s=self.pace_s,
            sending=sending,
        )
        self.socket.send(frame_of(standing))

    def hear(self, timeout_s: float) -> News:
        """Receive the next news. Raises TimeoutError if there are none."""
        news = decode(self.socket.recv(timeout=timeout_s), News)
        if news.refused:
            raise RuntimeError(f"{self.name}: {news.refused}: {news.why}")
        self.incarnation, self.heard = news.incarnation, (news.epoch, news.number)
        self._begun = news.phase != INITIAL
        self.num_dropped += len(news.fates)
        for each in news.fragments:
            if each.version > self.versions.get(each.fragment, -1):
                self.versions[each.fragment] = each.version
                self.digests[each.fragment] = each.digest
                self.news.append(each.fragment)
                if called_s := self._called_s.pop(each.fragment, None):
                    self.rounds_s.append(time.monotonic() - called_s)
            if each.call > self.called.get(each.fragment, 0):
                self.called[each.fragment] = each.call
                self.calls.append(each)
                self._called_s[each.fragment] = time.monotonic()
        return news

    def train(self) -> None:
        """Do a step that takes no time."""
        self.step += 1
        self.say()

    # ------------------------------------------------------------ bulk

    def next_cut(self, fragment: int, round: int = 0) -> Cut:
        """Make the next cut."""
        self.cuts += 1
        id = CutId(self.name, self.incarnation, self.cuts)
        first, end = self._through.get(fragment, 0), self.step * STEP_TOKENS
        steps = max(1, (end - first) // STEP_TOKENS)
        base = self.versions.get(fragment, 0)
        return Cut(id, fragment, base, first, end, steps, round, self.step)

    def contribute(self, call: FragmentNews, what: Displacement) -> None:
        """Answer a call: send a cut with all its parts, and the commit."""
        cut = self.next_cut(call.fragment, call.call)
        self.say(cut)
        self.transport.upload(self.own, what.parcel(cut), lambda: True, again=False)
        self._through[call.fragment] = cut.end_token

    def close(self) -> None:
        self.socket.close()
        self.transport.workers.stop(2.0)
        self.own.close()
