"""The in-memory state of the run that a syncer serves, once the model's layout is known.

`OpenRun` wraps the core, the state machine that makes all decisions but does no I/O. For each
event, `tell` does three things:

    1. it passes the event to the core, with the current time
    2. it records the event and the core's effects, if the run has a tape
    3. it has the driver (`driver.py`) carry out the effects, such as sending a message
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from atoll.common.observe.tape.format import Header
from atoll.common.observe.tape.record import TapeWriter
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.states import LEFT
from atoll.core.syncer.core import SyncerCore
from atoll.core.syncer.state import SyncerState
from atoll.syncer.global_parameters import GlobalParameters


class OpenRun:
    """Holds the core and the list of the model's files.

    Only one thread, the *control thread*, may use the core. Any thread may read `parameters`.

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
        self._tape = None if tapes is None else _start_tape(tapes, core, clock)
        self._is_in_tell = False
        """True during `tell`, which must not be re-entered."""

    @property
    def state(self) -> SyncerState:
        """The core's state, read-only."""
        return self.core.state

    def names_in_use(self) -> list[str]:
        """Learners that are joining, are in the run, or just left and may have unmerged work."""
        recent_since_s = self.clock() - self.core.run.max_away_s
        members = self.state.roster.members
        present_or_recent = [
            name
            for name, member in members.items()
            if member.state != LEFT or member.gone_since_s > recent_since_s
        ]
        return [*present_or_recent, *self.state.joining_processes.keys()]

    def tell(self, event: ev.SyncerEvent) -> list[fx.Effect]:
        """Handle an event, carry out its effects, and return them."""
        assert self.carry_out is not None, "the driver sets carry_out when the run begins"
        assert not self._is_in_tell, "an effect may only post events for later"
        self._is_in_tell = True
        try:
            effects = self._pass_to_core(event)
            for effect in effects:
                self.carry_out(effect)
        finally:
            self._is_in_tell = False
        return effects

    def replay(self, event: ev.SyncerEvent) -> None:
        """Handle an event from the log after a restart, without carrying out its effects."""
        self._pass_to_core(event)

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

    def _pass_to_core(self, event: ev.SyncerEvent) -> list[fx.Effect]:
        """Let the core handle an event, record that on the tape, and return the effects."""
        now_s = self.clock()
        effects = self.core.handle(now_s, event)
        if self._tape is not None:
            self._tape.record(now_s, event, effects)
        if isinstance(event, ev.Tick):
            assert self.core.next_deadline_s() > now_s, "the core would spin: its deadline passed"
        return effects


def _start_tape(root: Path, core: SyncerCore, clock: Callable[[], float]) -> TapeWriter:
    """Start recording a tape. Call it before the core's first event."""
    header = Header(
        party="syncer",
        role="syncer",
        settings=core.settings,
        layout=core.run.layout,
        run=core.run,
        clock_s=time.monotonic() - clock(),  # the machine's clock at the core's time 0
    )
    return TapeWriter(root, header, core.state)
