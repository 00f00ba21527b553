"""A simulated syncer: passes events to the real `SyncerCore`, and carries out its effects.

It stands in for `syncer/driver.py`, the mergers and the disk. The snapshot and the log survive
`kill`, and `start` restores the run from them. Everything else, such as pseudo-gradients, is lost.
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
        self.epoch = 1
        """Increases by one each time that the syncer restarts."""
        self.disk_full = False
        """While a test sets this, all merges fail."""
        self.first_digests: dict[int, str] = {}
        """The digest of version 0 of each fragment that has been stored, by fragment number."""
        self.increment_sizes: list[list[float]] = [[] for _ in range(world.settings.P)]
        """For each fragment, each increment's size as a fraction of the usual size."""
        self.core = SyncerCore(world.settings, world.run)
        self.kept = self.core.durable()
        """The latest snapshot of the core's state."""
        self.log: list[ev.MergeRecovered | ev.RecordRecovered] = []
        """The merges and records that aren't in the snapshot yet."""
        self.bodies: dict[str, bytes] = {}
        """The bytes of the pseudo-gradients that are waiting to be merged."""
        self._busy_until_s = 0.0

    # ------------------------------------------------------------ driving the core

    def tell(self, event: ev.SyncerEvent) -> None:
        """Pass an event to the core, and carry out the effects."""
        if not self.alive:
            return
        for effect in self.world.handle(self.name, self.core, event):
            self._carry_out(effect)
        self.world.arm(self)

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
                if node.core.state.process == effect.process:
                    node.disconnect("closed by the syncer", told=True)
            case _:
                assert isinstance(effect, fx.Note | fx.Refuse), effect

    def contribute(self, pseudo_gradient: PseudoGradient, body: bytes, defect: str) -> None:
        """Receive an uploaded pseudo-gradient. `defect` says what is wrong with it, if anything."""
        if self.alive:
            self.bodies.setdefault(_key(pseudo_gradient), body)
            self.tell(ev.UploadArrived(pseudo_gradient, defect))

    def initial(self, fragment: int, digest: str) -> None:
        """Receive version 0 of a fragment, and store it unless another site was first."""
        if self.alive and fragment not in self.first_digests:
            self.first_digests[fragment] = digest
            self._append_to_log(ev.MergeRecovered(fx.Merge(fragment, 0), digest))
            self.tell(ev.InitialStored(fragment, digest))

    # ------------------------------------------------------------ the disk

    def _merge(self, order: fx.Merge) -> None:
        """Merge after the earlier merges. The result is logged first and reported a moment later,
        so that a kill can fall between the two.
        """
        half_s, busy_s = self.world.conditions.merge_s / 2, self.world.conditions.busy_s
        now_s = self.world.clock.now_s
        self._busy_until_s = max(self._busy_until_s, now_s) + busy_s

        def durable() -> None:
            if self.disk_full:
                failed = ev.MergeFailed(order.fragment, order.version, "disk_full", "disk is full")
                self.tell(failed)
                return
            bodies = {
                _key(p.pseudo_gradient): self.bodies.get(_key(p.pseudo_gradient), b"")
                for p in order.terms
            }
            digest = self.world.payload.merge(order, bodies)
            self._append_to_log(ev.MergeRecovered(order, digest))
            size = self.world.run.coding_sizes.get(order.coding, 1.0)
            self.increment_sizes[order.fragment].append(size)
            merged = ev.Merged(
                order.fragment,
                order.version,
                digest,
                self.world.payload.outliers,
                self.world.payload.cosines,
                took_s=busy_s,
                is_new_model=self.world.conditions.is_new_model,
            )
            self._after(half_s, lambda: report(merged))

        def report(merged: ev.Merged) -> None:
            for term in order.terms:
                self.bodies.pop(_key(term.pseudo_gradient), None)
            self.tell(merged)

        self._after(self._busy_until_s - now_s + half_s, durable)

    def _persist(self, order: fx.Persist) -> None:
        def durable() -> None:
            self._append_to_log(ev.RecordRecovered(order.number, order.kind, order.fields))
            self.tell(ev.Persisted(order.number))

        self._after(self.world.conditions.merge_s / 2, durable)

    def _append_to_log(self, written: ev.MergeRecovered | ev.RecordRecovered) -> None:
        """Add a log entry. If a snapshot is due, take it, and drop the entries that it covers."""
        self.log.append(written)
        if len(self.log) < SNAPSHOT_EVERY:
            return
        self.kept = self.core.durable()
        self.log = [entry for entry in self.log if not self._is_in_snapshot(entry)]

    def _is_in_snapshot(self, entry: ev.MergeRecovered | ev.RecordRecovered) -> bool:
        if isinstance(entry, ev.MergeRecovered):
            return entry.merge.version <= self.kept.fragments[entry.merge.fragment].version
        return entry.number <= self.kept.record_number and entry.number not in self.kept.pending

    # ------------------------------------------------------------ the process

    def kill(self) -> None:
        """Kill the process, which breaks all connections."""
        if self.alive:
            self.alive = False
            self.process_number += 1
            for learner in self.world.learners.values():
                learner.disconnect("the syncer is gone", told=True)

    def start(self) -> None:
        """Start a new process. It restores the run from disk, with the next epoch."""
        if self.alive:
            return
        self.alive = True
        self.process_number += 1
        self.epoch += 1
        self.bodies = {}
        self.core = SyncerCore.restore(self.world.settings, self.world.run, self.kept)
        for entry in self.log:
            self.tell(entry)
        self.tell(ev.Restarted(self.epoch))

    def _after(self, delay_s: float, action: Callable[[], None]) -> None:
        """Run `action` after a delay, if this process still exists then."""
        number = self.process_number

        def run() -> None:
            if self.process_number == number:
                action()

        self.world.clock.after(delay_s, run)


def _key(pseudo_gradient: PseudoGradient) -> str:
    return f"{pseudo_gradient.id}/{pseudo_gradient.fragment}"
