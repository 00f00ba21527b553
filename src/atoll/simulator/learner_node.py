"""A simulated learner: a training loop, and a driver that carries out the real core's effects.

`World` creates one `LearnerNode` per site. Tests and `atoll.simulate` inject faults through methods
such as `kill`, `freeze` and `cut_link`.

The model may only be touched at a *boundary*, which is the moment between two optimizer steps.
There the loop carries out the core's orders: a *cut* copies a fragment to compute its
pseudo-gradient, and an *install* writes a merged version into the model. Each order first needs one
of a few buffers. Uploads and downloads run in the background, while the loop keeps training.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import PseudoGradient, digest_of_weights
from atoll.core.learner.core import LearnerCore
from atoll.core.learner.state import JOINING, OVER, READING, TRAINING
from atoll.core.workload.lease_reader import LeaseReader
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.wire import Lane
from atoll.tensors.sizes import MAX_BUFFERS

if TYPE_CHECKING:
    from atoll.simulator.world import World

RECONNECT_S = 0.5
MEASURED_AFTER_S = 5.0
"""How long after a transfer begins its speed is reported, at the latest. A real driver knows the
speed long before a large fragment has arrived."""
READ_OWN_S = 1.0
"""How long it takes to read the site's pretrained weights, in addition to the coding time."""
IDLE_BOUNDARY_S = 0.001
"""The time between two boundaries while the loop takes no steps."""
UNLIMITED_BYTES_S = 10**12
LEASES_AHEAD = 2
"""How many leases (blocks of the dataset) the loop asks for in advance."""
SAMPLES_PER_STEP = 4
"""The number of leased samples that a simulated step trains on."""


class LearnerNode:
    """One simulated site. If its process is killed, a new one can start under the same name.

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
        self.alive = False
        self.link_up = True
        self.stalled_until_s = 0.0
        self.next_defect = ""
        """What is wrong with the next upload: "non_finite", "checksum", "size", or nothing."""
        self.boast = 1
        """The learner multiplies its token counts by this factor. An honest learner has 1."""
        self._reset_process()
        self.sizes = world.conditions.sizes
        self.up, self.down = Lane(), Lane()

    # ------------------------------------------------------------ the process

    def _reset_process(self) -> None:
        """Reset all state that is lost when the process exits."""
        self.core = LearnerCore(self.world.settings, self.name, self.world.run.layout)
        self.frozen = False
        self.connection = 0
        """The number of the open connection to the syncer; 0 if there is none."""
        self.queued: list[fx.CutOrder | fx.InstallOrder] = []
        """Orders that wait for a buffer. `cuts` and `installs` are ready for the next boundary."""
        self.cuts: dict[int, fx.CutOrder] = {}
        self.installs: dict[int, fx.InstallOrder] = {}
        self.has_stopped = self._is_about_to_stop = self._has_idle_boundary_scheduled = False
        """Whether the loop takes no more steps. It still carries out orders."""
        self._agreed_tokens = 0
        """The token count that all of the site's processes know. It can lag a step behind `tokens`.
        """
        self.step = 0
        self.tokens = 0
        self.step_s = 0.0
        """The loop's smoothed estimate of its step time; 0 until it has one."""
        self.waiting: list[Callable[[], None]] = []
        """Actions that became due while the process was frozen."""
        self.over_code = ""
        """The reason code with which the core ended; empty while it takes part."""
        self.own_bases: set[int] = set()
        """The fragments whose version 0 came from the site's own weights, until a full download."""
        self.leases = LeaseReader()
        self.repeats = 0
        """How many samples the loop has repeated because it had too few leased samples."""

    def start(self) -> None:
        """Start a new process, which joins under the site's name."""
        assert not self.alive
        self.process_number += 1
        self.alive = True
        self._reset_process()
        self.world.payload.start(self.name)
        process, plan = f"{self.name}#{self.process_number}", self.world.payload.plan(self.name)
        training = self.world.payload.training(self.name)
        self.tell(ev.JoinAsked(process, plan, bool(self.spec.weights), training))

    def kill(self) -> None:
        """Simulate SIGKILL: the process is gone, with everything in its memory."""
        if not self.alive:
            return
        self.alive = False
        self.disconnect("the process is gone", told=False)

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
                waiting, self.waiting = self.waiting, []
                for action in waiting:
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
            self._boundary()
        self.tell(ev.LeaveAsked("the loop is over", limit_s))

    def finish(self) -> None:
        """Simulate a loop that reaches its own end: leave, then report that to the syncer, as the
        site's supervisor would.
        """

        def tell_syncer() -> None:
            syncer = self.world.syncer
            if self.core.state.phase == OVER and not self.connection and syncer.alive:
                syncer.tell(ev.Finished(self.name, self.step))
            else:
                self._after(RECONNECT_S, tell_syncer)

        self.leave()
        tell_syncer()

    def cut_link(self) -> None:
        """Break the link until `restore_link`."""
        self.link_up = False
        self.disconnect("the link is cut", told=True)

    def restore_link(self) -> None:
        """Repair the link after `cut_link`. The learner reconnects at its next attempt."""
        self.link_up = True

    # ------------------------------------------------------------ driving the core

    def tell(self, event: ev.LearnerEvent) -> None:
        """Pass an event to the core, and carry out the effects."""
        if not self.alive:
            return
        if self.frozen:
            self.waiting.append(lambda: self.tell(event))
            return
        for effect in self.world.handle(self.name, self.core, event):
            self._carry_out(effect)
        self.world.arm(self)
        if self.has_stopped and not self._must_stop and self.core.state.phase == TRAINING:
            self.has_stopped = self._is_about_to_stop = False  # the run has become longer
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
                if self.spec.num_processes == 1:
                    self._assign_buffers(MAX_BUFFERS)
            case fx.Withdraw():
                self.queued = [order for order in self.queued if order.fragment != effect.fragment]
                self.cuts.pop(effect.fragment, None)
                self.installs.pop(effect.fragment, None)
            case fx.Upload():
                self._upload(effect.pseudo_gradient)
            case fx.Fetch():
                self._fetch(effect)
            case fx.Forget():
                self.world.payload.forget(self.name, effect.fragment, effect.id.number)
            case fx.Connect():
                self._connect()
            case fx.UploadInitial():
                self._upload_initial(effect.fragments)
            case fx.ReadOwn():
                coding_s = self.world.settings.P * self.spec.coding_s
                self._after(READ_OWN_S + coding_s, self._read_own)
            case fx.Joined():
                self._schedule_step()
                if self.world.run.dataset_items:
                    self._after(0.0, self._boundary)
            case fx.Over():
                self.over_code = effect.reason.code
                link = self.spec.link
                goodbye_s = 2 * link.delay_s + link.jitter_s
                self._after(goodbye_s, lambda: self.disconnect("left", told=False))
            case _:
                pass

    # ------------------------------------------------------------ the training loop

    def _schedule_step(self) -> None:
        self._after(self._step_s(), self._loop)

    def _step_s(self) -> float:
        jitter = 1 + self.spec.step_jitter * (2 * self.step_rng.random() - 1)
        return self.spec.step_s * jitter

    def _train(self) -> int:
        """Do an optimizer step. Returns the tokens that the learner claims for it."""
        return self.boast * self.world.payload.step(self.name)

    @property
    def _must_stop(self) -> bool:
        return self.core.state.run.must_stop or bool(self.core.state.ended_why)

    @property
    def _is_idle(self) -> bool:
        """Whether the loop isn't training, so that orders needn't wait for the end of a step."""
        return self.has_stopped or self.core.state.phase != TRAINING

    def _loop(self) -> None:
        """Finish one optimizer step and schedule the next. A stalled loop tries again later."""
        if self._is_idle:
            return
        if self.world.clock.now_s < self.stalled_until_s:
            self._schedule_step()
            return
        self._agreed_tokens = self.tokens
        self.tokens += self._train()
        self.step += 1
        self._time_step()
        self._use_data()
        is_alone = self.spec.num_processes == 1
        must_stop = self._must_stop if is_alone else self._is_about_to_stop
        self._is_about_to_stop = self._must_stop
        self._boundary(has_stepped=True)
        pause_s = sum(for_s for steps, for_s in self.spec.pauses if self.step % steps == 0)
        if must_stop:
            self.has_stopped = True
            self._boundary()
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
            self.step_s += 0.2 * (self.spec.step_s - self.step_s)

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
            places = self.leases.draw(state.run.leases, SAMPLES_PER_STEP)
            life_tokens = self.tokens - state.tokens_before
            self.world.data.trained(self.name, state.incarnation, life_tokens, places)
            self.repeats += SAMPLES_PER_STEP - len(places)

    @property
    def _reads_leases(self) -> bool:
        return self.world.run.dataset_items > 0 and self.core.state.phase != JOINING

    def _boundary(self, has_stepped: bool = False) -> None:
        """Carry out the installs and cuts that are ready, and report the progress to the core."""
        for _, install in sorted(self.installs.items()):
            self.world.payload.install(self.name, install)
        cuts, installs = self._cuts_due(), tuple(sorted(self.installs))
        for fragment in cuts:
            self.world.payload.cut(self.name, fragment, self.cuts.pop(fragment).id.number)
        self.installs = {}
        is_alone = self.spec.num_processes == 1
        if is_alone or not has_stepped:
            self._agreed_tokens = self.tokens
        # With several processes, the next orders are agreed before this boundary frees its buffers.
        num_in_use = 0 if is_alone else len(cuts) + len(installs)
        self._assign_buffers(MAX_BUFFERS - num_in_use)
        steps_ahead = 0 if self.has_stopped else 1 if is_alone else 2
        counts = (self.step, self._agreed_tokens, self.step_s)
        metrics = self.world.payload.metrics(self.name)
        data = (*self._leases_held(), self.world.payload.received(self.name))
        self.tell(ev.StepBoundary(*counts, cuts, installs, metrics, steps_ahead, *data))

    def _leases_held(self) -> tuple[int, int]:
        """The number of the lease that the loop is reading, and how many more leases it wants."""
        return self.leases.lease, LEASES_AHEAD if self._reads_leases else 0

    def _cuts_due(self) -> tuple[int, ...]:
        """The fragments to cut now: all that were ordered."""
        return tuple(sorted(self.cuts))

    # ------------------------------------------------------------ the network

    def _effective_link(self) -> Link:
        """The site's link, with its bandwidth limited to the site's share of the syncer's link."""
        own, shared = self.spec.link, self.world.conditions.syncer_link
        if not (self.connection and (shared.up_bytes_s or shared.down_bytes_s)):
            return own
        connected = [node for node in self.world.learners.values() if node.connection]
        num_senders = self._num_sending_initial() or len(connected)
        return replace(
            own,
            up_bytes_s=_slowest(own.up_bytes_s, shared.down_bytes_s / max(1, num_senders)),
            down_bytes_s=_slowest(own.down_bytes_s, shared.up_bytes_s / max(1, len(connected))),
        )

    def _num_sending_initial(self) -> int:
        nodes = self.world.learners.values()
        return sum(bool(node.connection) and node.core.state.is_sending_initial for node in nodes)

    def _connect(self) -> None:
        if self._reaches_the_syncer and not self.connection:
            self._after(self.spec.link.delay_s, self._connected)
        else:
            self._after(RECONNECT_S * (1 + self.rng.random()), self._retry_connect)

    @property
    def _reaches_the_syncer(self) -> bool:
        return self.link_up and self.world.syncer.alive

    def _retry_connect(self) -> None:
        if not self.connection and self.core.state.phase != OVER:
            self._connect()

    def _connected(self) -> None:
        if self.connection or self.core.state.phase == OVER:
            return
        if not self._reaches_the_syncer:
            self._connect()
            return
        self.connection = next(self.world.connection_numbers)
        if self.spec.is_guest:
            self.world.syncer.tell(ev.Invited(self.name, is_guest=True))
        self.tell(ev.LinkUp())

    def disconnect(self, why: str, told: bool) -> None:
        """Break the connection. The syncer notices at once, and the learner does only if `told`."""
        if not self.connection:
            return
        self.connection = 0
        self.world.syncer.tell(ev.Disconnected(self.name, self.core.state.process, why))
        if told and self.alive:
            self.tell(ev.LinkDown(why))

    def is_cut_off(self, connection: int) -> bool:
        """Whether this connection is gone, so that its transfers fail."""
        return not connection or self.connection != connection

    def _upload(self, pseudo_gradient: PseudoGradient) -> None:
        self._check_base(pseudo_gradient.fragment)
        body = self.world.payload.upload(pseudo_gradient)
        defect, self.next_defect = self.next_defect, ""
        size = self.world.run.coding_sizes.get(pseudo_gradient.coding, 1.0)
        took_s = self._send_up(round(size * self.sizes.upload_bytes(pseudo_gradient.fragment)))
        connection = self.connection

        def done() -> None:
            if self.is_cut_off(connection):
                self.tell(ev.UploadFailed(pseudo_gradient.id, "the connection broke", final=False))
                return
            self.world.syncer.contribute(pseudo_gradient, body, defect)
            self.tell(ev.Uploaded(pseudo_gradient.id))

        self._after(self.spec.coding_s + took_s, done)

    def _fetch(self, order: fx.Fetch) -> None:
        """Download the newest published version of a fragment."""
        connection = self.connection
        version = self.world.published_version(order.fragment)
        base = -1 if order.full else self.core.state.holdings[order.fragment].newest_here
        if base < 0:
            self.own_bases.discard(order.fragment)
        self._check_base(order.fragment)
        relative_sizes = self.world.syncer.increment_sizes[order.fragment]
        size = 0
        if version >= 0:
            size = self.sizes.news_bytes(order.fragment, base, version, relative_sizes)
            self.world.payload.fetch(self.name, order.fragment, version)
        took_s = self._send_down(size)

        def done() -> None:
            if self.is_cut_off(connection) or version < 0:
                why = "the connection broke"
                self.tell(ev.FetchFailed(order.fragment, order.version, why, full=False))
                return
            # Like a real driver, ignore an older download from before the learner rejoined.
            if self.core.state.holdings[order.fragment].fetching <= version:
                self.tell(ev.Fetched(order.fragment, version))

        self._after(took_s + self.spec.coding_s, done)

    def _send_up(self, num_bytes: int, is_measured: bool = True) -> float:
        """Upload `num_bytes`, and measure the link. Returns the seconds until they have arrived."""
        link = self._effective_link()
        self.up.bytes_s = link.up_bytes_s
        took_s, seen_bytes_s = self.up.carry(self.world.clock.now_s, num_bytes, link)
        if is_measured:
            self._measure(took_s, up_bytes_s=seen_bytes_s)
        return took_s

    def _send_down(self, num_bytes: int) -> float:
        link = self._effective_link()
        self.down.bytes_s = link.down_bytes_s
        took_s, seen_bytes_s = self.down.carry(self.world.clock.now_s, num_bytes, link)
        self._measure(took_s, down_bytes_s=seen_bytes_s)
        return took_s

    def _measure(self, took_s: float, **speed: float) -> None:
        """Report the measured speed of a transfer to the core, soon after the transfer begins."""
        if not self.world.run.up_bytes:
            return  # links don't set the sync interval of this run
        # For a simulated link, 0 means no limit. For the core, it means not measured.
        measured = {name: round(bytes_s) or UNLIMITED_BYTES_S for name, bytes_s in speed.items()}

        def report() -> None:
            if self.connection and self.core.state.phase != OVER:
                self.tell(replace(self.core.state.link, **measured))

        self._after(min(took_s, MEASURED_AFTER_S), report)

    def _own_digest(self, fragment: int) -> str:
        return f"{self.spec.weights} {fragment}"

    def _check_base(self, fragment: int) -> None:
        """Assert that a site only builds on its own weights if they equal the run's version 0."""
        if fragment in self.own_bases:
            saved = self.world.syncer.first_digests[fragment]
            assert saved == self._own_digest(fragment), f"{self.name} builds on other weights"

    def _read_own(self) -> None:
        """Read the site's pretrained weights, and report their digest to the core."""
        fragments = range(self.world.settings.P)
        if self.core.state.own_weights.status == READING:
            self.own_bases = set(fragments)
        for fragment in fragments:
            self.tell(ev.OwnFragmentRead(fragment))
        self.tell(ev.OwnWeightsRead(digest_of_weights(map(self._own_digest, fragments))))

    def _upload_initial(self, fragments: tuple[int, ...]) -> None:
        """Upload version 0 fragment by fragment. If this process dies, another sends the rest."""
        missing = [number for number in fragments if self.core.state.holdings[number].latest < 0]
        if not missing:
            self.tell(ev.InitialUploaded())
            return
        fragment, *others = missing
        size = self.sizes.news_bytes(fragment, -1, 0)
        # Sites without `weights` leave this unmeasured, so that runs whose first round begins
        # with unknown links are simulated too.
        took_s = self._send_up(size, is_measured=bool(self.spec.weights))
        took_s = max(took_s, self.world.conditions.storing_s * self._num_sending_initial())
        connection = self.connection

        def sent() -> None:
            if self.is_cut_off(connection):
                self._after(self.world.settings.retry_s, lambda: self._upload_initial(fragments))
                return
            digest = self.world.payload.initial(self.name, fragment)
            own = self._own_digest(fragment)
            self.world.syncer.initial(fragment, own if self.spec.weights else digest)
            self._upload_initial(tuple(others))

        self._after(took_s, sent)

    def _after(self, delay_s: float, action: Callable[[], None]) -> None:
        """Run `action` after a delay, if this process still exists then."""
        number = self.process_number

        def run() -> None:
            if self.alive and self.process_number == number:
                if self.frozen:
                    self.waiting.append(run)
                else:
                    action()

        self.world.clock.after(delay_s, run)


def _slowest(*rates_bytes_s: float) -> float:
    """The lowest of these bandwidths, where 0 means no limit."""
    return min(filter(None, rates_bytes_s), default=0.0)
