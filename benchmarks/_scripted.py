"""A learner that doesn't train: it follows the protocol, and sends random numbers.

It uses the connections and the transport of real learners.
"""

from __future__ import annotations

import secrets
import time
from collections import deque
from collections.abc import Callable

import torch
from websockets.sync.client import connect

from atoll.common.links.endpoint import endpoint_of
from atoll.common.links.over_network import NetworkTransport
from atoll.common.links.tile_upload import TileUpload
from atoll.common.links.transfer_threads import Connection
from atoll.common.links.transport import in_lane_order
from atoll.common.protocol.constants import CONTROL, SYNCER_FRAME_BYTES
from atoll.common.protocol.frames import decode
from atoll.common.protocol.frames import encode as frame_of
from atoll.common.protocol.invite import Invite
from atoll.common.store.log.chain import tile_digest, tile_name
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.core.messages import FragmentNews, LearnerReport, News
from atoll.core.states import INITIAL
from atoll.learner.first_contact import FirstContact
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.settings import Codec
from atoll.tensors.tile_files import TileFile

JOIN_S = 60.0
STEP_TOKENS = 100


def layout_of(num_fragments: int, fragment_numel: int) -> Layout:
    """A layout in which every fragment is one matrix."""
    assert fragment_numel % 1024 == 0
    shape = (fragment_numel // 1024, 1024)
    specs = [TensorSpec(f"t{index}", shape, "matrix") for index in range(num_fragments)]
    return Layout.from_specs(specs, num_fragments)


class EncodedPseudoGradient:
    """Random work that is sent for every pseudo-gradient. Tiles of the same size have the same
    file, so neither encoding nor hashing takes time. Learners with different seeds agree about as
    much as real ones.
    """

    def __init__(self, seed: int = 0, codec: Codec = "bf16", size: float = 1e-3) -> None:
        self._seed, self._codec, self._size = seed, codec, size
        self._files: dict[int, tuple[TileFile, str]] = {}

    def file(self, numel: int) -> tuple[TileFile, str]:
        """The file for a tile of this size, and its digest."""
        if numel not in self._files:
            common, own = (
                torch.randn(numel, generator=torch.Generator().manual_seed(seed))
                for seed in (numel, numel + 1 + self._seed)
            )
            file = TileFile.of(self._codec, (self._size * (0.5 * common + own)).add_(0.0))
            self._files[numel] = file, tile_digest(file.body)
        return self._files[numel]

    def upload(
        self, layout: Layout, fragment: int, pseudo_gradient: PseudoGradient | None
    ) -> TileUpload:
        """What the driver would send."""
        files = [self.file(tile.size) for tile in layout.tiles[fragment]]
        digests = {number: digest for number, (_, digest) in enumerate(files)}
        return TileUpload(
            layout, fragment, pseudo_gradient, lambda tile: files[tile][0].body, digests
        )


class Scripted:
    """One learner with real connections. `num_connections` send tiles at the same time."""

    def __init__(self, invite: Invite, name: str, layout: Layout, num_connections: int = 1) -> None:
        self.endpoint = endpoint_of(invite)
        self.name, self.process = name, f"process {secrets.token_hex(4)}"
        self.layout = layout
        self.crashes: list[BaseException] = []
        self.transport = NetworkTransport(
            self.endpoint, self.crashes.append, num_connections=num_connections
        )
        self.own = self.transport.connect()
        self.incarnation = self.step = self.num_sent = self.num_dropped = 0
        self.calls: deque[FragmentNews] = deque()
        self.called: dict[int, int] = {}
        self.heard = (0, 0)
        self.said = 0
        self.step_s = 0.05
        """The step time that it claims."""
        self.link_bytes_s = 10**11
        """The speed that it claims for its link. Without one, calls would wait for a thin link."""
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

    def join(self, on_sent: Callable[[int], None] = lambda _: None) -> None:
        """Join. If this learner has to send version 0, that is all zeros in bf16, and `on_sent` is
        called after each fragment.
        """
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
                zeros = EncodedPseudoGradient(size=0.0)
                for fragment in range(self.layout.num_fragments):
                    upload = zeros.upload(self.layout, fragment, None)
                    self.transport.upload(self.own, upload, lambda: True, again=False)
                    on_sent(fragment)

    def say(self, *sending: PseudoGradient) -> None:
        """Send the learner's state."""
        self.said += 1
        standing = LearnerReport(
            self.name,
            self.process,
            self.layout.fingerprint(),
            self.said,
            self.incarnation,
            *self.heard,
            step=self.step,
            tokens=self.step * STEP_TOKENS,
            step_s=self.step_s,
            sending=sending,
            up_bytes_s=self.link_bytes_s,
            down_bytes_s=self.link_bytes_s,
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

    def next_pseudo_gradient(self, fragment: int, round: int = 0) -> PseudoGradient:
        """Make the next pseudo-gradient."""
        self.num_sent += 1
        id = PseudoGradientId(self.name, self.incarnation, self.num_sent)
        first, end = self._through.get(fragment, 0), self.step * STEP_TOKENS
        steps = max(1, (end - first) // STEP_TOKENS)
        base = self.versions.get(fragment, 0)
        return PseudoGradient(id, fragment, base, first, end, steps, round, self.step)

    def contribute(self, call: FragmentNews, what: EncodedPseudoGradient) -> None:
        """Answer a call: send a pseudo-gradient with all its tiles, and the commit."""
        pseudo_gradient = self.next_pseudo_gradient(call.fragment, call.call)
        self.say(pseudo_gradient)
        self.transport.send_tiles(
            self.own, what.upload(self.layout, pseudo_gradient.fragment, pseudo_gradient)
        )
        self.commit(pseudo_gradient, what)

    def commit(self, pseudo_gradient: PseudoGradient, what: EncodedPseudoGradient) -> None:
        """Commit a pseudo-gradient whose tiles were sent."""
        upload = what.upload(self.layout, pseudo_gradient.fragment, pseudo_gradient)
        self.transport.upload(self.own, upload, lambda: True, again=True)
        self._through[pseudo_gradient.fragment] = pseudo_gradient.end_token

    def fetch(self, fragment: int, is_checked: bool = False) -> int:
        """Download a fragment's newest step without decoding it. Returns its size."""
        base = max(0, self.versions[fragment] - 1)
        step, tiles = self.transport.chain(self.own, fragment, base, 0).newest, self.layout.tiles

        def get(connection: Connection, tile: int) -> None:
            name, own = tile_name(step.name, tile), tiles[fragment][tile]
            lane, most = own.owner(self.layout.num_lanes), own.file_bytes("fp32")
            body = self.transport.get(connection, lane, name, most)
            if is_checked and (body is None or tile_digest(body) != step.tiles[tile]):
                raise RuntimeError(f"{name} is missing or damaged")

        self.transport.down.carry(self.own, in_lane_order(self.layout, fragment), get)
        return step.num_bytes

    def close(self) -> None:
        self.socket.close()
        self.transport.stop(2.0)
        self.own.close()
