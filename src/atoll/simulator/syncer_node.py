"""A simulated syncer: passes events to the real `SyncerCore`, and carries out its effects.

The core is the syncer's state machine, and its *effects* are requests such as "merge these". This
class stands in for `syncer/driver.py`, the worker processes that merge, and the disk.

The disk holds a snapshot of the core's state, and a log of what has happened since: the merges, and
*records*, which are other decisions that have to survive a crash. Both survive `kill`, and `start`
restores the run from them. Everything else, such as pseudo-gradients, is lost.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import PseudoGradient
from atoll.core.syncer.core import SyncerCore

if TYPE_CHECKING:
    from atoll.simulator.world import World

SNAPSHOT_EVERY = 20
"""A snapshot is written when the log has this many entries."""


class SyncerNode:
    """The syncer's core, its log on disk, and the pseudo-gradients in its memory."""

    name = "syncer"

    def __init__(self, world: World):
        self.world = world
        self.alive = True
        self.process_number = 0
        """Changes at each kill and start, which drops the old process's scheduled actions."""
        self.epoch = 1
        """Increases by one each time that the syncer restarts."""
        self.disk_full = False
        """While a test sets this, all merges fail."""
        self.first_digests: dict[int, str] = {}
        """The digest of version 0 of each fragment that has been stored, by fragment number."""
        self.increment_sizes: list[list[float]] = [[] for _ in range(world.settings.P)]
        """For each fragment, the download size of each merge, as a fraction of the usual size."""
        self.core = SyncerCore(world.settings, world.run)
        self.snapshot = self.core.durable()
        """The latest snapshot of the core's state."""
        self.log: list[ev.MergeRecovered | ev.RecordRecovered] = []
        """The merges and records that aren't in the snapshot, as the events that replay them."""
        self.bodies: dict[str, bytes] = {}
        """The bytes of the pseudo-gradients that are waiting to be merged, by "ID/fragment"."""
        self._busy_until_s = 0.0
        """When all merges that have been ordered will have been computed."""

    # ------------------------------------------------------------ driving the core

    def tell(self, event: ev.SyncerEvent) -> None:
        """Pass an event to the core, and carry out the effects."""
        if not self.alive:
            return
        for effect in self.world.handle(self.name, self.core, event):
            self._carry_out(effect)
        self.world.set_timer(self)

    def _carry_out(self, effect: fx.Effect) -> None:
        match effect:
            case fx.Send():
                self.world.send_down(effect.message)
            case fx.Merge():
                self._merge(effect)
            case fx.Persist():
                self._persist(effect)
            case fx.Discard():
                self.bodies.pop(f"{effect.id}/{effect.fragment}", None)
            case fx.Close():
                node = self.world.learners[effect.learner]
                if node.core.state.process == effect.process:  # it hasn't restarted since
                    node.disconnect("closed by the syncer", learner_notices=True)
            case _:  # these need no action in a simulation
                assert isinstance(effect, fx.Note | fx.Refuse), effect

    def receive_upload(self, pseudo_gradient: PseudoGradient, body: bytes, defect: str) -> None:
        """Receive an uploaded pseudo-gradient. `defect` says what is wrong with it, if anything."""
        if self.alive:
            self.bodies.setdefault(_key(pseudo_gradient), body)
            self.tell(ev.UploadArrived(pseudo_gradient, defect))

    def receive_initial(self, fragment: int, digest: str) -> None:
        """Receive a fragment's initial weights, and store them unless another site was first."""
        if self.alive and fragment not in self.first_digests:
            self.first_digests[fragment] = digest
            self._append_to_log(ev.MergeRecovered(fx.Merge(fragment, version=0), digest))
            self.tell(ev.InitialStored(fragment, digest))

    # ------------------------------------------------------------ the disk

    def _merge(self, order: fx.Merge) -> None:
        """Queue a merge behind the earlier merges.

        It waits for them, and occupies the syncer for `busy_s`. Then comes its latency `merge_s`,
        in two halves, so that a kill can fall between logging the result and reporting it:

            waiting | busy_s | merge_s / 2 | merged and logged | merge_s / 2 | the core is told
        """
        conditions = self.world.conditions
        now_s = self.world.clock.now_s
        self._busy_until_s = max(self._busy_until_s, now_s) + conditions.busy_s
        delay_s = self._busy_until_s - now_s + conditions.merge_s / 2
        self._after(
            delay_s,
            lambda: self._merge_and_log(
                order, took_s=conditions.busy_s, report_after_s=conditions.merge_s / 2
            ),
        )

    def _merge_and_log(self, order: fx.Merge, took_s: float, report_after_s: float) -> None:
        """Merge now, and tell the core later. `took_s` is the duration that the core is told."""
        if self.disk_full:
            self.tell(ev.MergeFailed(order.fragment, order.version, "disk_full", "disk is full"))
            return
        payload = self.world.payload
        keys = [_key(term.pseudo_gradient) for term in order.terms]
        digest = payload.merge(order, {key: self.bodies.get(key, b"") for key in keys})
        self._append_to_log(ev.MergeRecovered(order, digest))
        # On slow links, the core may order a codec with fewer bits than usual.
        relative_size = self.world.run.coding_sizes.get(order.coding, 1.0)
        self.increment_sizes[order.fragment].append(relative_size)
        merged = ev.Merged(
            order.fragment,
            order.version,
            digest,
            payload.outliers,
            payload.cosines,
            took_s=took_s,
            is_new_model=self.world.conditions.is_new_model,
        )

        def report() -> None:
            for key in keys:
                self.bodies.pop(key, None)
            self.tell(merged)

        self._after(report_after_s, report)

    def _persist(self, order: fx.Persist) -> None:
        """Write a record to the log. That takes as long as logging a merge."""

        def write() -> None:
            self._append_to_log(ev.RecordRecovered(order.number, order.kind, order.fields))
            self.tell(ev.Persisted(order.number))

        self._after(self.world.conditions.merge_s / 2, write)

    def _append_to_log(self, written: ev.MergeRecovered | ev.RecordRecovered) -> None:
        """Add a log entry. If a snapshot is due, take it, and drop the entries that it covers."""
        self.log.append(written)
        if len(self.log) < SNAPSHOT_EVERY:
            return
        self.snapshot = self.core.durable()
        self.log = [entry for entry in self.log if not self._is_in_snapshot(entry)]

    def _is_in_snapshot(self, entry: ev.MergeRecovered | ev.RecordRecovered) -> bool:
        if isinstance(entry, ev.MergeRecovered):
            return entry.merge.version <= self.snapshot.fragments[entry.merge.fragment].version
        # Records are numbered, and `record_number` is the last that the core had ordered. One that
        # was still being written at the time of the snapshot is `pending` in it.
        return (
            entry.number <= self.snapshot.record_number
            and entry.number not in self.snapshot.pending
        )

    # ------------------------------------------------------------ the process

    def kill(self) -> None:
        """Kill the process, which breaks all connections."""
        if self.alive:
            self.alive = False
            self.process_number += 1
            for learner in self.world.learners.values():
                learner.disconnect("the syncer is gone", learner_notices=True)

    def start(self) -> None:
        """Start a new process. It restores the run from disk, with the next epoch."""
        if self.alive:
            return
        self.alive = True
        self.process_number += 1
        self.world.timers.pop(self.name, None)  # the old process's tick won't come
        self.epoch += 1
        self.bodies = {}
        self.core = SyncerCore.restore(self.world.settings, self.world.run, self.snapshot)
        for entry in self.log:
            self.tell(entry)
        self.tell(ev.Restarted(self.epoch))

    def _after(self, delay_s: float, action: Callable[[], None]) -> None:
        """Run `action` after a delay, if this process still exists then."""
        scheduled_by = self.process_number

        def run() -> None:
            if self.process_number == scheduled_by:
                action()

        self.world.clock.after(delay_s, run)


def _key(pseudo_gradient: PseudoGradient) -> str:
    """The pseudo-gradient's key in `SyncerNode.bodies`."""
    return f"{pseudo_gradient.id}/{pseudo_gradient.fragment}"
