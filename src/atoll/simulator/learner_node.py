"""A simulated learner: a training loop, on top of the driver in `learner_process.py`.

`World` creates one `LearnerNode` per site. The base class runs the learner's *core* (its state
machine, which takes events through `tell`), and schedules the loop's actions (`_after`).

The model may only be touched at a *boundary*, which is the moment between two optimizer steps.
There the loop carries out the core's orders: a *cut* copies a fragment to compute its
pseudo-gradient, and an *install* writes a merged version into the model. Each order first needs one
of a few buffers. Uploads and downloads (`transfers.py`) run while the loop keeps training.

    the core orders it ──► `queued` ── gets a buffer ──► `cuts` or `installs` ──► done at a boundary

There is no real model. `world.payload` stands in for it, and is told of each step, cut and install.

A site with several processes acts on everything one step later than a site with one. Its processes
have to agree on orders, token counts and stopping, and they do so during the following step.
So after step 5, such a site reports the tokens of steps 1 to 4 (`_agreed_tokens`).
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.learner.state import JOINING, OVER, TRAINING
from atoll.core.received import Received
from atoll.core.workload.lease_reader import LeaseReader, lacks_leases
from atoll.simulator.learner_process import RECONNECT_S, LearnerProcess
from atoll.simulator.network import SiteSpec
from atoll.tensors.needs import MAX_BUFFERS

if TYPE_CHECKING:
    from atoll.simulator.world import World

IDLE_BOUNDARY_S = 0.001
"""The time between two boundaries while the loop takes no steps."""
STEP_TIME_SMOOTHING = 0.2
"""The weight of the latest step in the moving average of the step time."""
LEASES_AHEAD = 2
"""How many leases (blocks of the dataset) the loop asks for in advance."""
SAMPLES_PER_STEP = 4
"""The number of leased samples that a simulated step trains on."""


class LearnerNode(LearnerProcess):
    """One simulated site. If its process is killed, a new one can start under the same name.

        to simulate              call                        the loop     the driver
        a crash                  `kill`, then `revive`       is gone      is gone
        a paused process         `freeze`                    pauses       pauses
        a network outage         `cut_link`, `restore_link`  runs         tries to reconnect
        a hang                   `stall`                     pauses       runs
        an announced pause       `evaluate`                  pauses       tells the syncer
        a planned exit           `leave` or `finish`         ends         sends the last work

    `studies/chips/fleet.py` and some tests override methods of the training loop.
    """

    def __init__(self, world: World, spec: SiteSpec):
        self.step_rng = random.Random(f"steps {world.conditions.seed} {spec.name}")
        """Random numbers for the step times."""
        self.stalled_until_s = 0.0
        """The training loop finishes no step before this time."""
        self.boast = 1
        """The learner multiplies its token counts by this factor. An honest learner has 1."""
        super().__init__(world, spec)

    def _reset_process(self) -> None:
        super()._reset_process()
        self.queued: list[fx.CutOrder | fx.InstallOrder] = []
        """Orders that wait for a buffer."""
        self.cuts: dict[int, fx.CutOrder] = {}
        """The cuts that are ready for the next boundary, by fragment."""
        self.installs: dict[int, fx.InstallOrder] = {}
        """The installs that are ready for the next boundary, by fragment."""
        self.has_stopped = False
        """Whether the loop takes no more steps. It still carries out orders."""
        self._has_agreed_to_stop = False
        """Whether `_must_stop` was true when the previous step ended."""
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
        self.leases = LeaseReader()
        """Tracks how far the loop has read the blocks of the dataset that it was given."""
        self._waits_for_leases = False

    # ------------------------------------------------------------ pausing and ending the loop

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

    # ------------------------------------------------------------ following the core

    def _after_event(self) -> None:
        """Wake an idle loop if the core has work for it."""
        if self.has_stopped and not self._must_stop and self.core.state.phase == TRAINING:
            # The loop had stopped at the run's end, but the run has been made longer since.
            self.has_stopped = False
            self._has_agreed_to_stop = False
            self._schedule_step()
            self._after(0.0, self._boundary)
        if self._waits_for_leases and not self._lacks_leases:
            self._waits_for_leases = False
            self._schedule_step()
        if self._is_idle and (self.queued or self.cuts or self.installs):
            self._schedule_idle_boundary()

    def _carry_out(self, effect: fx.Effect) -> None:
        match effect:
            case fx.CutOrder() | fx.InstallOrder():
                self.queued.append(effect)
                if self._is_one_process:  # several processes do this at a boundary
                    self._assign_buffers(MAX_BUFFERS)
            case fx.Withdraw():  # the core cancels its orders for a fragment
                self.queued = [order for order in self.queued if order.fragment != effect.fragment]
                self.cuts.pop(effect.fragment, None)
                self.installs.pop(effect.fragment, None)
            case fx.Joined():
                self._schedule_step()
                if self.world.run.dataset_items:  # ask for leases before the first step ends
                    self._after(0.0, self._boundary)
            case _:
                super()._carry_out(effect)

    # ------------------------------------------------------------ the training loop

    def _schedule_step(self) -> None:
        self._waits_for_leases = self._lacks_leases
        if not self._waits_for_leases:
            self._begin_step()

    def _begin_step(self) -> None:
        self._after(self._draw_step_s(), self._finish_step)

    @property
    def _lacks_leases(self) -> bool:
        """Whether the loop has to wait for more samples before its next step."""
        lease, num_wanted = self._current_lease_and_num_wanted()
        run = self.core.state.run
        is_leased = run.lease_items > 0  # a guest reads in an order of its own
        return is_leased and not self._must_stop and lacks_leases(run.leases, lease, num_wanted)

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
        state = self.core.state
        return state.run.must_stop or bool(state.ended_why)

    @property
    def _is_idle(self) -> bool:
        """Whether the loop isn't training, so that orders needn't wait for the end of a step."""
        return self.has_stopped or self._waits_for_leases or self.core.state.phase != TRAINING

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
        # The site may be set up to evaluate regularly: every so many steps, for so many seconds.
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

        def run_boundary() -> None:
            self._has_idle_boundary_scheduled = False
            if self._is_idle and self.core.state.phase != OVER:
                self._boundary()

        if not self._has_idle_boundary_scheduled:
            self._has_idle_boundary_scheduled = True
            stall_left_s = self.stalled_until_s - self.world.clock.now_s
            self._after(max(IDLE_BOUNDARY_S, stall_left_s), run_boundary)

    def _assign_buffers(self, num_buffers: int) -> None:
        """Make queued orders ready for the next boundary, until `num_buffers` are in use."""
        while self.queued and len(self.cuts) + len(self.installs) < num_buffers:
            order = self.queued.pop(0)
            if isinstance(order, fx.CutOrder):
                self.cuts[order.fragment] = order
            else:
                self.installs[order.fragment] = order

    def _use_data(self) -> None:
        """Record which leased samples the step used."""
        if self._reads_leases:
            state = self.core.state
            positions = self.leases.draw(state.run.leases, SAMPLES_PER_STEP)
            tokens_since_joining = self.tokens - state.tokens_before
            self.world.data.record(self.name, state.incarnation, tokens_since_joining, positions)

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

        # Several processes only agree on a step's tokens during the next step.
        if self._is_one_process or not has_stepped:
            self._agreed_tokens = self.tokens
        # They also agree on the next orders before this boundary has freed its buffers.
        num_still_in_use = 0 if self._is_one_process else len(cuts) + len(installs)
        self._assign_buffers(MAX_BUFFERS - num_still_in_use)

        lease, num_leases_wanted = self._current_lease_and_num_wanted()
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
            received=self._received(),
        )
        self.tell(boundary)

    def _received(self) -> Received:
        received = self.world.payload.received(self.name)
        return (
            received._replace(leased_samples=SAMPLES_PER_STEP) if self._reads_leases else received
        )

    def _steps_until_stopped(self) -> int:
        """How many more steps the loop would finish if it were told to stop now."""
        if self.has_stopped:
            return 0
        return 1 if self._is_one_process else 2

    def _current_lease_and_num_wanted(self) -> tuple[int, int]:
        """The number of the lease that the loop is reading, and how many more leases it wants."""
        num_wanted = LEASES_AHEAD if self._reads_leases else 0
        return self.leases.lease, num_wanted

    def _cuts_due(self) -> tuple[int, ...]:
        """The fragments to cut now: all that are ready. A subclass may put some off."""
        return tuple(sorted(self.cuts))
