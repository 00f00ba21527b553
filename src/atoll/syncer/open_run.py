"""The in-memory state of the run that a syncer serves, once the model's layout is known.

`OpenRun` wraps the core (the state machine that makes all decisions): it gives the core the time,
and passes its effects to the driver. `GlobalParameters` lists the files of each fragment's newest
version.

A version is only added here after it is on disk, so everything here may be sent to learners.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

import msgspec

from atoll.common.observe.tape.format import Header
from atoll.common.observe.tape.record import TapeWriter
from atoll.common.store.log.chain import Chain, Stored
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.states import LEFT
from atoll.core.syncer.core import SyncerCore
from atoll.core.syncer.state import SyncerState
from atoll.syncer.merge_choice import choose_merging
from atoll.syncer.settings import SyncerSettings
from atoll.tensors import Layout
from atoll.tensors.settings import Merging


class OpenRun:
    """Holds the core (control thread only) and the parameters (readable from any thread).

    If `tapes` names a folder, all events and effects are recorded there as a *tape*, for `atoll
    verify`. If the process is killed, the end of the tape may be missing; `atoll verify` accepts
    that.
    """

    def __init__(
        self,
        core: SyncerCore,
        parameters: GlobalParameters,
        clock: Callable[[], float],
        tapes: Path | None = None,
    ) -> None:
        self.core = core
        self.parameters = parameters
        self.carry_out: Callable[[fx.Effect], None] | None = None
        """Performs one effect. The driver sets it when the run begins."""
        self.clock = clock
        self._tape = None if tapes is None else _tape_of(tapes, core, clock)
        self._is_busy = False
        """True during `tell`, which must not be re-entered."""

    @property
    def state(self) -> SyncerState:
        """The core's state, read-only."""
        return self.core.state

    def names_in_use(self) -> list[str]:
        """Learners that are joining, are in the run, or just left and may have unmerged work."""
        since_s = self.clock() - self.core.run.max_away_s
        members = self.state.roster.members
        present = [
            name
            for name, member in members.items()
            if member.state != LEFT or member.gone_since_s > since_s
        ]
        return [*present, *self.state.joining_processes]

    def tell(self, event: ev.SyncerEvent) -> list[fx.Effect]:
        """Handle an event, carry out its effects, and return them."""
        assert self.carry_out is not None, "the driver sets carry_out when the run begins"
        assert not self._is_busy, "an effect may only post events for later"
        self._is_busy = True
        try:
            effects = self.handle(event)
            for effect in effects:
                self.carry_out(effect)
        finally:
            self._is_busy = False
        return effects

    def tick(self) -> None:
        """Send the core a `Tick` if its deadline has passed. Called by the control thread's
        timer.
        """
        if self.core.next_deadline_s() <= self.clock():
            self.tell(ev.Tick())

    def close(self) -> None:
        """Close the tape."""
        if self._tape is not None:
            self._tape.close()

    def handle(self, event: ev.SyncerEvent) -> list[fx.Effect]:
        """Handle an event without carrying out its effects, as for an event from the log."""
        now_s = self.clock()
        effects = self.core.handle(now_s, event)
        if self._tape is not None:
            self._tape.record(now_s, event, effects)
        if isinstance(event, ev.Tick):
            assert self.core.next_deadline_s() > now_s, "the core would spin: its deadline passed"
        return effects


def _tape_of(root: Path, core: SyncerCore, clock: Callable[[], float]) -> TapeWriter:
    """Start recording a tape. Call it before the core's first event."""
    header = Header(
        party="syncer",
        role="syncer",
        settings=core.settings,
        layout=core.run.layout,
        run=core.run,
        clock_s=time.monotonic() - clock(),
    )
    return TapeWriter(root, header, core.state)


class GlobalParameters:
    """The merged model: its layout, and which files hold each fragment. The values are in the
    store.

    A fragment's files are a *chain*: a full copy, and the increments since. Only the control thread
    writes here. `chains` is replaced rather than modified, so any thread can read it without a
    lock.
    """

    def __init__(self, layout: Layout, settings: SyncerSettings) -> None:
        self.layout = layout
        self.fingerprint = layout.fingerprint()
        self.plain_layout = layout.to_dict()
        self.layout_json = msgspec.json.encode(self.plain_layout)
        self.chains: dict[int, Chain] = {}
        self.before_fold: dict[int, Chain] = {}
        """Each fragment's chain before it last got a new full copy. An export may still be reading
        it.
        """
        self.merging: Merging | None = None
        """How the run merges; None until version 0 is complete."""
        protocol = settings.protocol.with_fragments(layout.num_fragments)
        self.settings = replace(settings, protocol=protocol)
        """The run's settings, with this layout's P."""

    def merging_of(self, chains: Mapping[int, Chain], training: str) -> Merging | None:
        """Choose how to merge, from version 0; None if a fragment is still missing.

        The choice has to go into the same log entry as the last fragment of version 0.
        """
        if len(chains) < self.layout.num_fragments:
            return None
        varied = {name for chain in chains.values() for name in chain.full.varied}
        return choose_merging(self.settings, self.layout, varied, training)

    def put(self, fragment: int, chain: Chain) -> None:
        """Set a fragment's files, once the log has them."""
        self.chains = self.chains | {fragment: chain}

    def fold(self, fragment: int, full: Stored) -> None:
        """Restart a fragment's chain at a new full copy, once the log has that copy."""
        self.before_fold[fragment] = self.chains[fragment]
        self.put(fragment, self.chains[fragment].folded(full))
