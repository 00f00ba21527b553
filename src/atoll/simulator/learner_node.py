"""A simulated learner: a training loop, and a driver that carries out the real core's effects.

The *core* is the learner's state machine: `tell` passes it an event, and it returns *effects*,
which are requests such as "upload this". `World` creates one `LearnerNode` per site. Tests and
`atoll.simulate` inject faults through methods such as `kill`, `freeze` and `cut_link`.

The model may only be touched at a *boundary*, which is the moment between two optimizer steps.
There the loop carries out the core's orders: a *cut* copies a fragment to compute its
pseudo-gradient, and an *install* writes a merged version into the model. Each order first needs one
of a few buffers. Uploads and downloads (`transfers.py`) run while the loop keeps training.

    the core orders it ──► `queued` ── gets a buffer ──► `cuts` or `installs` ──► done at a boundary

There is no real model. `world.payload` stands in for it, and is told of each step, cut and install.

A site with several processes acts on everything one step later than a site with one. Its processes
have to agree on orders, token counts and stopping, and they do so during the following step.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.learner.core import LearnerCore
from atoll.core.learner.state import JOINING, OVER, TRAINING
from atoll.core.workload.lease_reader import LeaseReader
from atoll.simulator.network import SiteSpec
from atoll.simulator.transfers import SimulatedTransfers
from atoll.simulator.wire import Lane
from atoll.tensors.sizes import MAX_BUFFERS

if TYPE_CHECKING:
    from atoll.simulator.world import World

RECONNECT_S = 0.5
"""The least time between two attempts to reach the syncer."""
IDLE_BOUNDARY_S = 0.001
"""The time between two boundaries while the loop takes no steps."""
STEP_TIME_SMOOTHING = 0.2
"""The weight of the latest step in the moving average of the step time."""
LEASES_AHEAD = 2
"""How many leases (blocks of the dataset) the loop asks for in advance."""
SAMPLES_PER_STEP = 4
"""The number of leased samples that a simulated step trains on."""


class LearnerNode:
    """One simulated site. If its process is killed, a new one can start under the same name.

        to simulate              call                        the loop     the driver
        a crash                  `kill`, then `revive`       is gone      is gone
        a paused process         `freeze`                    pauses       pauses
        a hang                   `stall`                     pauses       runs
        an announced pause       `evaluate`                  pauses       tells the syncer
        a network outage         `cut_link`, `restore_link`  runs         tries to reconnect
        a planned exit           `leave` or `finish`         ends         sends the last work

    `studies/chips/fleet.py` and some tests override methods of the training loop.
    """

    def __init__(self, world: World, spec: SiteSpec):
        self.world = world
        self.spec = spec
        self.name = spec.name
        self.rng = random.Random(f"messages {world.conditions.seed} {spec.name}")
        """Random numbers for the link. Step times have their own generator, `step_rng`."""
        self.step_rng = random.Random(f"steps {world.conditions.seed} {spec.name}")
        self.process_number = 0
        """Counts the site's processes, so that a dead process's scheduled actions are dropped."""
        self.alive = False
        """Whether the site's process exists. It may be frozen, or have left the run."""
        self.link_up = True
        """False between `cut_link` and `restore_link`."""
        self.stalled_until_s = 0.0
        """The training loop finishes no step before this time."""
        self.next_defect = ""
        """What is wrong with the next upload: "non_finite", "checksum", "size", or nothing."""
        self.boast = 1
        """The learner multiplies its token counts by this factor. An honest learner has 1."""
        self._reset_process()
        self.up = Lane()
        """The queue of the site's uploads."""
        self.down = Lane()
        """The queue of the site's downloads."""

    # ------------------------------------------------------------ the process

    def _reset_process(self) -> None:
        """Reset all state that is lost when the process exits."""
        self.core = LearnerCore(self.world.settings, self.name, self.world.run.layout)
        self.transfers = SimulatedTransfers(self, self._after)
        self.frozen = False
        """Whether the whole process is paused, including its driver."""
        self.connection = 0
        """The number of the open connection to the syncer; 0 if there is none."""
        self.queued: list[fx.CutOrder | fx.InstallOrder] = []
        """Orders that wait for a buffer."""
        self.cuts: dict[int, fx.CutOrder] = {}
        """The cuts that are ready for the next boundary, by fragment."""
        self.installs: dict[int, fx.InstallOrder] = {}
        """The installs that are ready for the next boundary, by fragment."""
        self.has_stopped = False
        """Whether the loop takes no more steps. It still carries out orders."""
        self._has_agreed_to_stop = False
        """With several processes: whether the current step is the last."""
        self._has_idle_boundary_scheduled = False
        self._agreed_tokens = 0
        """The token count that all of the site's processes know. It can lag a step behind `tokens`.
        """
        self.step = 0
        """How many steps this process has finished."""
        self.tokens = 0
        """The tokens that it claims for these steps."""
        self.step_s = 0.0
        """The loop's smoothed estimate of its step time; 0 until it has one."""
        self._deferred: list[Callable[[], None]] = []
        """Actions that became due while the process was frozen."""
        self.over_code = ""
        """The reason code with which the core ended; empty while it takes part."""
        self.leases = LeaseReader()
        """Tracks how far the loop has read the blocks of the dataset that it was given."""
        self.repeats = 0
        """How many samples the loop has repeated because it had too few leased samples."""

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

    def kill(self) -> None:
        """Simulate SIGKILL: the process is gone, with everything in its memory."""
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

    def stall(self, for_s: float) -> None:
        """Hang the training loop for `for_s`. The driver keeps running."""
        self.stalled_until_s = self.world.clock.now_s + for_s

    def evaluate(self, for_s: float) -> None:
        """Pause the training loop for `for_s`, and tell the core that it is evaluating."""
        self.stall(for_s)
        self.tell(ev.Busy("evaluation"))
        self._after(for_s, lambda: self.tell(ev.BusyOver()))

    def leave(self, limit_s: float = 30.0) -> None:
        """End the training loop, and leave the run within `limit_s`."""
        if self.alive and not self.frozen and self._agreed_tokens < self.tokens:
            self._boundary()  # report the last step's tokens, which weren't agreed yet
        self.tell(ev.LeaveAsked("the loop is over", limit_s))

    def finish(self) -> None:
        """Simulate a loop that reaches its own end: leave, then report that to the syncer, as the
        site's supervisor would.
        """

        def tell_syncer() -> None:
            syncer = self.world.syncer
            if self.core.state.phase == OVER and not self.connection and syncer.alive:
                syncer.tell(ev.Finished(self.name, self.step))
            else:  # the learner is still leaving, or the syncer is down
                self._after(RECONNECT_S, tell_syncer)

        self.leave()
        tell_syncer()

    def cut_link(self) -> None:
        """Break the link until `restore_link`."""
        self.link_up = False
        self.disconnect("the link is cut", learner_notices=True)

    def restore_link(self) -> None:
        """Repair the link after `cut_link`. The learner reconnects at its next attempt."""
        self.link_up = True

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
        if self.has_stopped and not self._must_stop and self.core.state.phase == TRAINING:
            # The loop had stopped at the run's end, but the run has been made longer since.
            self.has_stopped = False
            self._has_agreed_to_stop = False
            self._schedule_step()
            self._after(0.0, self._boundary)
        if self._is_idle and (self.queued or self.cuts or self.installs):
            self._schedule_idle_boundary()

    def _carry_out(self, effect: fx.Effect) -> None:
        match effect:
            case fx.Say():
                self.world.send_up(self, effect.message)
            case fx.CutOrder() | fx.InstallOrder():
                self.queued.append(effect)
                if self._is_one_process:  # several processes do this at a boundary
                    self._assign_buffers(MAX_BUFFERS)
            case fx.Withdraw():
                self.queued = [order for order in self.queued if order.fragment != effect.fragment]
                self.cuts.pop(effect.fragment, None)
                self.installs.pop(effect.fragment, None)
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
            case fx.Joined():
                self._schedule_step()
                if self.world.run.dataset_items:  # ask for leases before the first step ends
                    self._after(0.0, self._boundary)
            case fx.Over():
                self.over_code = effect.reason.code
                link = self.spec.link
                # Stay connected for a round trip, so that the last messages can arrive.
                goodbye_s = 2 * link.delay_s + link.jitter_s
                self._after(goodbye_s, lambda: self.disconnect("left", learner_notices=False))
            case _:  # the other effects need no action in a simulation
                pass

    # ------------------------------------------------------------ the training loop

    def _schedule_step(self) -> None:
        self._after(self._draw_step_s(), self._finish_step)

    def _draw_step_s(self) -> float:
        """Draw the duration of the next step."""
        jitter = 1 + self.spec.step_jitter * (2 * self.step_rng.random() - 1)
        return self.spec.step_s * jitter

    def _train(self) -> int:
        """Do an optimizer step. Returns the tokens that the learner claims for it."""
        return self.boast * self.world.payload.step(self.name)

    @property
    def _is_one_process(self) -> bool:
        return self.spec.num_processes == 1

    @property
    def _must_stop(self) -> bool:
        """Whether the syncer has told the loop to stop, or the run has ended."""
        return self.core.state.run.must_stop or bool(self.core.state.ended_why)

    @property
    def _is_idle(self) -> bool:
        """Whether the loop isn't training, so that orders needn't wait for the end of a step."""
        return self.has_stopped or self.core.state.phase != TRAINING

    def _finish_step(self) -> None:
        """Finish one optimizer step and schedule the next. A stalled loop tries again later."""
        if self._is_idle:
            return
        if self.world.clock.now_s < self.stalled_until_s:
            self._schedule_step()
            return
        self._agreed_tokens = self.tokens  # during this step, the earlier ones were agreed
        self.tokens += self._train()
        self.step += 1
        self._time_step()
        self._use_data()
        # Several processes stop one step after they have heard that they must.
        is_last_step = self._must_stop if self._is_one_process else self._has_agreed_to_stop
        self._has_agreed_to_stop = self._must_stop
        self._boundary(has_stepped=True)
        pause_s = sum(for_s for every, for_s in self.spec.pauses if self.step % every == 0)
        if is_last_step:
            self.has_stopped = True
            self._boundary()  # tell the core that no more steps will come
        elif pause_s:
            self.tell(ev.Busy("evaluation"))
            self._after(pause_s, lambda: self.tell(ev.BusyOver()))
            self._after(pause_s, self._schedule_step)
        else:
            self._schedule_step()

    def _time_step(self) -> None:
        """Update the estimate of the step time. As in a real loop, the first step isn't timed."""
        if self.step > 1:
            self.step_s = self.step_s or self.spec.step_s
            self.step_s += STEP_TIME_SMOOTHING * (self.spec.step_s - self.step_s)

    def _schedule_idle_boundary(self) -> None:
        """Schedule a boundary, so that an idle loop carries out its pending orders."""

        def cross() -> None:
            self._has_idle_boundary_scheduled = False
            if self._is_idle and self.core.state.phase != OVER:
                self._boundary()

        if not self._has_idle_boundary_scheduled:
            self._has_idle_boundary_scheduled = True
            self._after(max(IDLE_BOUNDARY_S, self.stalled_until_s - self.world.clock.now_s), cross)

    def _assign_buffers(self, num_buffers: int) -> None:
        """Make queued orders ready for the next boundary, until `num_buffers` are in use."""
        while self.queued and len(self.cuts) + len(self.installs) < num_buffers:
            order = self.queued.pop(0)
            if isinstance(order, fx.CutOrder):
                self.cuts[order.fragment] = order
            else:
                self.installs[order.fragment] = order

    def _use_data(self) -> None:
        """Record which leased samples the step used. If there were too few, count repeats."""
        if self._reads_leases:
            state = self.core.state
            positions = self.leases.draw(state.run.leases, SAMPLES_PER_STEP)
            tokens_since_joining = self.tokens - state.tokens_before
            self.world.data.record(self.name, state.incarnation, tokens_since_joining, positions)
            self.repeats += SAMPLES_PER_STEP - len(positions)

    @property
    def _reads_leases(self) -> bool:
        """Whether the syncer leases blocks of a dataset to this loop."""
        return self.world.run.dataset_items > 0 and self.core.state.phase != JOINING

    def _boundary(self, has_stepped: bool = False) -> None:
        """Carry out the installs and cuts that are ready, and report the progress to the core.

        `has_stepped` is false for a boundary that doesn't follow a step, such as in an idle loop.
        """
        payload = self.world.payload
        for _, install in sorted(self.installs.items()):
            payload.install(self.name, install)
        cuts = self._cuts_due()
        for fragment in cuts:
            payload.cut(self.name, fragment, self.cuts.pop(fragment).id.number)
        installs = tuple(sorted(self.installs))
        self.installs = {}

        if self._is_one_process:
            self._agreed_tokens = self.tokens
            self._assign_buffers(MAX_BUFFERS)
        else:
            if not has_stepped:  # otherwise, the step's tokens are only agreed during the next step
                self._agreed_tokens = self.tokens
            # The processes agree on the next orders before this boundary has freed its buffers.
            self._assign_buffers(MAX_BUFFERS - len(cuts) - len(installs))

        lease, num_leases_wanted = self._leases_held()
        boundary = ev.StepBoundary(
            step=self.step,
            tokens=self._agreed_tokens,
            step_s=self.step_s,
            cuts=cuts,
            installs=installs,
            metrics=payload.metrics(self.name),
            steps_ahead=self._steps_until_stopped(),
            lease=lease,
            ahead=num_leases_wanted,
            received=payload.received(self.name),
        )
        self.tell(boundary)

    def _steps_until_stopped(self) -> int:
        """How many more steps the loop would finish if it were told to stop now."""
        if self.has_stopped:
            return 0
        return 1 if self._is_one_process else 2

    def _leases_held(self) -> tuple[int, int]:
        """The number of the lease that the loop is reading, and how many more leases it wants."""
        return self.leases.lease, LEASES_AHEAD if self._reads_leases else 0

    def _cuts_due(self) -> tuple[int, ...]:
        """The fragments to cut now: all that are ready. A subclass may put some off."""
        return tuple(sorted(self.cuts))

    # ------------------------------------------------------------ the connection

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
