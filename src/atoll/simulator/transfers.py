"""Simulates a learner's uploads and downloads of model fragments, for `LearnerProcess`.

Each public method of `SimulatedTransfers` carries out one request of the learner's core (its state
machine). It computes how long the transfer takes on the site's link, and after that time tells the
core the outcome. A transfer fails if the connection on which it began is gone by then. Tensors, if
the simulation has any, are moved by `world.payload`.

*Version 0* is the model with which the run begins. Sites upload it to the syncer at the start. A
site that has loaded the same pretrained weights can use its own copy instead of downloading it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Protocol

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import PseudoGradient, digest_of_weights
from atoll.core.learner.core import LearnerCore
from atoll.core.learner.state import OVER, READING
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.wire import Lane

if TYPE_CHECKING:
    from atoll.simulator.world import World

MEASURED_AFTER_S = 5.0
"""How long after a transfer begins its speed is reported, at the latest. A real driver knows the
speed long before a large fragment has arrived."""
READ_OWN_S = 1.0
"""How long it takes to read the site's pretrained weights, in addition to the coding time."""
UNLIMITED_BYTES_S = 10**12
"""The speed that is reported for a link without a limit."""
NO_VERSION = -1
"""In place of a version number: there is none yet, or the syncer is down."""


class TransferringNode(Protocol):
    """The attributes of a `LearnerProcess` that its transfers use."""

    world: World
    name: str
    spec: SiteSpec
    """The site. `coding_s` is its time to encode or decode a fragment. `weights` is a label for the
    pretrained weights that it loads, or empty."""
    core: LearnerCore
    """Its `state.holdings[fragment]` has the versions that it knows of, awaits, and has."""
    connection: int
    """The number of the open connection to the syncer; 0 if there is none."""
    up: Lane
    """The queue of the site's uploads."""
    down: Lane
    """The queue of the site's downloads."""
    on_disk: dict[int, int]
    """For each fragment, the version that an earlier process has left on the site's disk."""
    next_defect: str
    """What is wrong with the next upload, such as "checksum"; empty if nothing is."""

    def tell(self, event: ev.LearnerEvent) -> None: ...


class SimulatedTransfers:
    """The transfers of one learner process.

    `after(delay_s, action)` schedules an action, which is dropped if the process dies first.
    """

    def __init__(
        self, node: TransferringNode, after: Callable[[float, Callable[[], None]], None]
    ) -> None:
        self._node = node
        self._world = node.world
        self._after = after
        self._fragments_from_own_weights: set[int] = set()
        """The fragments whose version 0 came from the site's own weights, until a full download."""

    # ------------------------------------------------------------ during training

    def upload(self, pseudo_gradient: PseudoGradient) -> None:
        """Encode a pseudo-gradient, and send it to the syncer."""
        node = self._node
        self._check_own_weights(pseudo_gradient.fragment)
        body = self._world.payload.upload(pseudo_gradient)
        defect = node.next_defect
        node.next_defect = ""
        usual_bytes = self._world.conditions.sizes.upload_bytes(pseudo_gradient.fragment)
        # On a slow link, the syncer may have asked for a codec with fewer bits.
        relative_size = self._world.run.coding_sizes.get(pseudo_gradient.coding, 1.0)
        transfer_s = self._send_up(round(relative_size * usual_bytes))
        connection = node.connection

        def arrive() -> None:
            if self._is_disconnected(connection):
                node.tell(ev.UploadFailed(pseudo_gradient.id, "the connection broke", final=False))
                return
            self._world.syncer.receive_upload(pseudo_gradient, body, defect)
            node.tell(ev.Uploaded(pseudo_gradient.id))

        self._after(node.spec.coding_s + transfer_s, arrive)

    def fetch(self, order: fx.Fetch) -> None:
        """Download and decode the newest published version of a fragment.

        If the learner has an earlier version, it only needs the changes since then. If the syncer
        is down, there is no version to download, and the attempt fails after the link's latency.
        """
        node = self._node
        fragment = order.fragment
        connection = node.connection
        version = self._world.published_version(fragment)
        # Unless it wants all values, the learner builds on its newest installed or fetched version.
        held_version = NO_VERSION if order.full else node.core.state.holdings[fragment].newest_here
        if held_version == NO_VERSION:  # the download replaces all values
            self._fragments_from_own_weights.discard(fragment)
            if not order.full:  # unless the site still has a version from before its restart
                held_version = node.on_disk.get(fragment, NO_VERSION)
        self._check_own_weights(fragment)
        num_bytes = 0
        if version != NO_VERSION:
            relative_sizes = self._world.syncer.increment_sizes[fragment]
            sizes = self._world.conditions.sizes
            num_bytes = sizes.download_bytes(fragment, held_version, version, relative_sizes)
            self._world.payload.fetch(node.name, fragment, version)
        transfer_s = self._send_down(num_bytes)

        def arrive() -> None:
            if self._is_disconnected(connection) or version == NO_VERSION:
                why = "the connection broke"
                node.tell(ev.FetchFailed(fragment, order.version, why, full=False))
                return
            # If the learner has rejoined meanwhile, it may be waiting for a newer version. Like a
            # real learner, it then ignores this download.
            awaited_version = node.core.state.holdings[fragment].fetching
            if version >= awaited_version:
                node.tell(ev.Fetched(fragment, version))

        self._after(transfer_s + node.spec.coding_s, arrive)

    # ------------------------------------------------------------ version 0

    def upload_initial(self, fragments: tuple[int, ...]) -> None:
        """Upload version 0 of these fragments, one after the other.

        Several sites may upload at once, so this skips fragments that the syncer has announced by
        now. If this process dies, another site sends the rest.
        """
        node = self._node
        holdings = node.core.state.holdings
        # `latest` is the newest version that the syncer has announced.
        missing = [number for number in fragments if holdings[number].latest == NO_VERSION]
        if not missing:
            node.tell(ev.InitialUploaded())
            return
        fragment, *others = missing
        # Version 0 has the same size in both directions.
        num_bytes = self._world.conditions.sizes.download_bytes(fragment, NO_VERSION, version=0)
        # Sites without pretrained weights don't report their link's speed here, so that runs
        # whose first round begins with unknown links are simulated too.
        transfer_s = self._send_up(num_bytes, reports_speed=bool(node.spec.weights))
        # The syncer stores what all sites send at once, which may be slower than the link.
        transfer_s = max(transfer_s, self._world.conditions.storing_s * self._num_sending_initial())
        connection = node.connection

        def arrive() -> None:
            if self._is_disconnected(connection):
                self._after(self._world.settings.retry_s, lambda: self.upload_initial(fragments))
                return
            digest = self._world.payload.initial(node.name, fragment)
            if node.spec.weights:
                digest = self._own_digest(fragment)
            self._world.syncer.receive_initial(fragment, digest)
            self.upload_initial(tuple(others))

        self._after(transfer_s, arrive)

    def read_own_weights(self) -> None:
        """Read the site's pretrained weights, and report their digest to the core."""
        node = self._node
        num_fragments = self._world.settings.P
        fragments = range(num_fragments)

        def report() -> None:
            if node.core.state.own_weights.status == READING:  # the core still wants them
                self._fragments_from_own_weights = set(fragments)
            for fragment in fragments:
                node.tell(ev.OwnFragmentRead(fragment))
            node.tell(ev.OwnWeightsRead(digest_of_weights(map(self._own_digest, fragments))))

        self._after(READ_OWN_S + num_fragments * node.spec.coding_s, report)

    def _own_digest(self, fragment: int) -> str:
        """A stand-in for the hash of a fragment of the site's pretrained weights."""
        return f"{self._node.spec.weights} {fragment}"

    def _check_own_weights(self, fragment: int) -> None:
        """Assert that a site only builds on its own weights if they equal the run's version 0."""
        if fragment in self._fragments_from_own_weights:
            saved = self._world.syncer.first_digests[fragment]
            assert saved == self._own_digest(fragment), f"{self._node.name} builds on other weights"

    # ------------------------------------------------------------ the link

    def _is_disconnected(self, connection: int) -> bool:
        """Whether the connection with this number has been closed. 0 means that there was none."""
        return not connection or self._node.connection != connection

    def _send_up(self, num_bytes: int, reports_speed: bool = True) -> float:
        """Queue bytes for the syncer. Returns the seconds until they have arrived."""
        link = self._effective_link()
        lane = self._node.up
        lane.bytes_s = link.up_bytes_s
        transfer_s, measured_bytes_s = lane.carry(self._world.clock.now_s, num_bytes, link)
        if reports_speed:
            self._report_speed(transfer_s, up_bytes_s=measured_bytes_s)
        return transfer_s

    def _send_down(self, num_bytes: int) -> float:
        """Queue bytes from the syncer. Returns the seconds until they have arrived."""
        link = self._effective_link()
        lane = self._node.down
        lane.bytes_s = link.down_bytes_s
        transfer_s, measured_bytes_s = lane.carry(self._world.clock.now_s, num_bytes, link)
        self._report_speed(transfer_s, down_bytes_s=measured_bytes_s)
        return transfer_s

    def _report_speed(self, transfer_s: float, **speed: float) -> None:
        """Tell the core a transfer's speed, soon after the transfer begins.

        `speed` is the field of `ev.LinkMeasured` to update: `up_bytes_s` or `down_bytes_s`.
        """
        if not self._world.run.up_bytes:
            return  # this run doesn't know its upload size, so it doesn't adapt to link speeds
        node = self._node
        # For a simulated link, 0 means no limit. For the core, it means not measured.
        measured = {name: round(bytes_s) or UNLIMITED_BYTES_S for name, bytes_s in speed.items()}

        def report() -> None:
            if node.connection and node.core.state.phase != OVER:
                last_report = node.core.state.link  # it keeps the other direction's speed
                node.tell(replace(last_report, **measured))

        self._after(min(transfer_s, MEASURED_AFTER_S), report)

    def _effective_link(self) -> Link:
        """The site's link, with its bandwidth limited to the site's share of the syncer's link.

        All connected sites share the syncer's link equally. While some sites upload version 0, the
        others send nothing, so only those sites share the direction towards the syncer.
        """
        site_link = self._node.spec.link
        syncer_link = self._world.conditions.syncer_link
        is_syncer_limited = syncer_link.up_bytes_s or syncer_link.down_bytes_s
        if not self._node.connection or not is_syncer_limited:
            return site_link
        num_connected = len([node for node in self._world.learners.values() if node.connection])
        num_senders = self._num_sending_initial() or num_connected
        # What is "up" for a site is "down" for the syncer.
        return replace(
            site_link,
            up_bytes_s=_slowest(
                site_link.up_bytes_s, syncer_link.down_bytes_s / max(1, num_senders)
            ),
            down_bytes_s=_slowest(
                site_link.down_bytes_s, syncer_link.up_bytes_s / max(1, num_connected)
            ),
        )

    def _num_sending_initial(self) -> int:
        """How many connected sites are uploading version 0."""
        nodes = self._world.learners.values()
        return sum(1 for node in nodes if node.connection and node.core.state.is_sending_initial)


def _slowest(*rates_bytes_s: float) -> float:
    """The lowest of these bandwidths, where 0 means no limit."""
    return min(filter(None, rates_bytes_s), default=0.0)
