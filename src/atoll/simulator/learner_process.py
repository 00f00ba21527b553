"""A simulated learner's process without its training loop, which `learner_node.py` adds.

This class stands in for the learner's *driver*, the thread that runs its *core* (state machine).
`tell` passes the core an event, and carries out the *effects* that it returns, which are requests
such as "connect" or "upload this". `transfers.py` simulates the uploads and downloads.
The `World` has what all processes share: the virtual clock, the network, the syncer, and the
`payload`, which stands in for the model's tensors.

Tests and `atoll.simulate` inject faults with `kill`, `freeze` and `cut_link`. For that to work,
all of a process's future actions are scheduled with `_after`: it drops the actions of a dead
process, and holds back those of a frozen process.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.learner.core import LearnerCore
from atoll.core.learner.state import OVER
from atoll.simulator.network import SiteSpec
from atoll.simulator.transfers import SimulatedTransfers
from atoll.simulator.wire import Lane

if TYPE_CHECKING:
    from atoll.simulator.world import World

RECONNECT_S = 0.5
"""The least time between two attempts to reach the syncer."""


class LearnerProcess:
    """The process of one simulated site. After `kill`, a new process can start under its name."""

    def __init__(self, world: World, spec: SiteSpec):
        self.world = world
        self.spec = spec
        self.name = spec.name
        self.rng = random.Random(f"messages {world.conditions.seed} {spec.name}")
        """Random numbers for the link."""
        self.process_number = 0
        """Counts the site's processes, so that a dead process's scheduled actions are dropped."""
        self.alive = False
        """Whether the site's process exists. It may be frozen, or have left the run."""
        self.link_up = True
        """False between `cut_link` and `restore_link`."""
        self.next_defect = ""
        """What is wrong with the next upload: "non_finite", "checksum", "size", or nothing."""
        self.up = Lane()
        """The queue of the site's uploads."""
        self.down = Lane()
        """The queue of the site's downloads."""
        self.on_disk: dict[int, int] = {}
        """For each fragment, the version that an earlier process has left on the site's disk."""
        self._reset_process()

    # ------------------------------------------------------------ the process

    def _reset_process(self) -> None:
        """Reset all state that is lost when the process exits."""
        self.core = LearnerCore(self.world.settings, self.name, self.world.run.layout)
        self.transfers = SimulatedTransfers(self, self._after)
        self.frozen = False
        """Whether the whole process is paused, including its driver."""
        self.connection = 0
        """The number of the open connection to the syncer; 0 if there is none."""
        self._deferred: list[Callable[[], None]] = []
        """Actions that became due while the process was frozen."""
        self.over_code = ""
        """The reason code with which the core ended; empty while it takes part."""

    def start(self) -> None:
        """Start a new process, which joins under the site's name."""
        assert not self.alive
        self.process_number += 1
        self.alive = True
        self._reset_process()
        self.world.payload.start(self.name)
        join = ev.JoinAsked(
            process=f"{self.name}#{self.process_number}",
            plan=self.world.payload.plan(self.name),
            may_use_own=bool(self.spec.weights),
            training=self.world.payload.training(self.name),
        )
        self.tell(join)

    def kill(self, keeps_disk: bool = False) -> None:
        """Simulate SIGKILL: the process is gone, with everything in its memory.

        With `keeps_disk`, the next process finds the versions that this one has installed.
        """
        holdings = enumerate(self.core.state.holdings)
        installed = {number: holding.base for number, holding in holdings if holding.base >= 0}
        self.on_disk = self.on_disk | installed if keeps_disk else {}
        if not self.alive:
            return
        self.alive = False
        self.disconnect("the process is gone", learner_notices=False)

    def revive(self) -> None:
        """Start a new process, unless the current process still takes part in the run."""
        if self.core.state.phase == OVER:
            self.kill()
        if not self.alive:
            self.start()

    def freeze(self, for_s: float) -> None:
        """Simulate SIGSTOP, and SIGCONT after `for_s`. Events are queued in between."""
        self.frozen = True
        number = self.process_number

        def thaw() -> None:
            if self.process_number == number and self.alive:
                self.frozen = False
                deferred, self._deferred = self._deferred, []
                for action in deferred:
                    action()

        self.world.clock.after(for_s, thaw)

    def _after(self, delay_s: float, action: Callable[[], None]) -> None:
        """Run `action` after a delay, if this process still exists then."""
        number = self.process_number

        def run() -> None:
            if self.alive and self.process_number == number:
                if self.frozen:
                    self._deferred.append(run)
                else:
                    action()

        self.world.clock.after(delay_s, run)

    # ------------------------------------------------------------ driving the core

    def tell(self, event: ev.LearnerEvent) -> None:
        """Pass an event to the core, and carry out the effects."""
        if not self.alive:
            return
        if self.frozen:
            self._deferred.append(lambda: self.tell(event))
            return
        for effect in self.world.handle(self.name, self.core, event):
            self._carry_out(effect)
        self.world.set_timer(self)  # for the core's next deadline
        self._after_event()

    def _after_event(self) -> None:
        """Called once an event's effects are carried out, so that the training loop can react."""

    def _carry_out(self, effect: fx.Effect) -> None:
        """Carry out an effect. The subclass handles those that are meant for the training loop."""
        match effect:
            case fx.Say():
                self.world.send_up(self, effect.message)
            case fx.Upload():
                self.transfers.upload(effect.pseudo_gradient)
            case fx.Fetch():
                self.transfers.fetch(effect)
            case fx.Forget():
                self.world.payload.forget(self.name, effect.fragment, effect.id.number)
            case fx.Connect():
                self._connect()
            case fx.UploadInitial():
                self.transfers.upload_initial(effect.fragments)
            case fx.ReadOwn():
                self.transfers.read_own_weights()
            case fx.Over():
                self.over_code = effect.reason.code
                link = self.spec.link
                # Stay connected for a round trip, so that the last messages can arrive.
                goodbye_s = 2 * link.delay_s + link.jitter_s
                self._after(goodbye_s, lambda: self.disconnect("left", learner_notices=False))
            case _:  # the other effects need no action in a simulation
                pass

    # ------------------------------------------------------------ the connection

    def cut_link(self) -> None:
        """Break the link until `restore_link`."""
        self.link_up = False
        self.disconnect("the link is cut", learner_notices=True)

    def restore_link(self) -> None:
        """Repair the link after `cut_link`. The learner reconnects at its next attempt."""
        self.link_up = True

    def _connect(self) -> None:
        """Begin to connect. If that isn't possible now, try again after a random pause."""
        if self._reaches_the_syncer and not self.connection:
            self._after(self.spec.link.delay_s, self._finish_connecting)
        else:
            self._after(RECONNECT_S * (1 + self.rng.random()), self._retry_connect)

    @property
    def _reaches_the_syncer(self) -> bool:
        return self.link_up and self.world.syncer.alive

    def _retry_connect(self) -> None:
        if not self.connection and self.core.state.phase != OVER:
            self._connect()

    def _finish_connecting(self) -> None:
        """Complete the connection, unless the link or the syncer has failed in the meantime."""
        if self.connection or self.core.state.phase == OVER:
            return
        if not self._reaches_the_syncer:
            self._connect()
            return
        self.connection = next(self.world.connection_numbers)
        if self.spec.is_guest:  # a real syncer learns this from the site's credential
            self.world.syncer.tell(ev.Invited(self.name, is_guest=True))
        self.tell(ev.LinkUp())

    def disconnect(self, why: str, *, learner_notices: bool) -> None:
        """Break the connection. The syncer always notices at once."""
        if not self.connection:
            return
        self.connection = 0
        self.world.syncer.tell(ev.Disconnected(self.name, self.core.state.process, why))
        if learner_notices and self.alive:
            self.tell(ev.LinkDown(why))
