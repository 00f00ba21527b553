"""A simulated site under `atoll up`: a script, its supervisor, and the node's watchdog.

Everything that decides is the real code: the learner's core, the dealing, the check's checksums,
the outcomes, `after_attempt`, `Restarts` and `Watchdog`. This only stands in for processes, clocks
and the `DataLoader`. Samples are numbers.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import lru_cache
from itertools import chain, count, islice
from typing import TYPE_CHECKING, Any

import torch
from msgspec.structs import replace as changed

from atoll.common.protocol import site
from atoll.common.watcher import Poll
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.batch_slices import WHOLE
from atoll.core.learner.state import OVER, TRAINING
from atoll.core.messages import RunProgress
from atoll.core.outcomes import (
    Crashed,
    PartDone,
    Preempted,
    RunEnded,
    SentHome,
    SiteOutcome,
    outcome_of,
    position_of,
)
from atoll.core.plans import Plan
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.core.received import Received
from atoll.core.workload.dealing import LoaderState, Order, Rotated
from atoll.core.workload.epoch_ends import Epochs
from atoll.core.workload.order import EpochOrder
from atoll.core.workload.slicer import Slicer
from atoll.core.workload.stream_epoch import StreamEpoch
from atoll.launcher.config.sites import SiteTable
from atoll.launcher.node.attempt import Attempt
from atoll.launcher.node.endings import ExitReason, after_attempt, after_failure
from atoll.launcher.node.part import Part, PartPhase, PartState
from atoll.launcher.node.restarts import Restarts
from atoll.launcher.node.state import NodeState
from atoll.launcher.node.watchdog import Watchdog, why_not_start
from atoll.learner.adapter.inputs import Inputs
from atoll.learner.channel import Channel
from atoll.learner.data import SharedSamples
from atoll.learner.dataloader.dealing import WHOLE_STEPS
from atoll.learner.dataloader.site_streams import MARGIN_STEPS
from atoll.learner.dataloader.streams import StreamSeat
from atoll.simulator.learner_node import LearnerNode
from atoll.simulator.network import SiteSpec
from contract.cases import FOR_EVER_S, LOOPS, MAX_ALONE_S, Case, Machine
from contract.oracle import Broken

if TYPE_CHECKING:
    from contract.play import JobWorld

LOAD_S, POLL_S, FORWARD_S = 8.0, 45.0, 200.0
BUG_STEP = 20


class Shuffled:
    """An `Order`, like that of a `DataLoader` with `shuffle=True`."""

    def __init__(self, num_samples: int, batch_size: int, seed: str, sorts: bool) -> None:
        self._num_samples, self._batch_size, self._seed = num_samples, batch_size, seed
        self._arranged = sorted if sorts else list

    def between(self, epoch: int, first: int, stop: float) -> Iterator[list[int]]:
        order, size = _permutation(self._num_samples, f"{self._seed}/{epoch}"), self._batch_size
        for start in range(first * size, int(min(stop * size, len(order))), size):
            yield self._arranged(order[start : start + size])


@lru_cache(256)
def _permutation(size: int, seed: str) -> list[int]:
    generator = torch.Generator().manual_seed(random.Random(seed).getrandbits(32))
    return torch.randperm(size, generator=generator).tolist()


class Loader:
    """One process's batches, put together as in `learner/dataloader/dealing.py` and
    `learner/adapter/site.py`.
    """

    def __init__(
        self,
        case: Case,
        machine: Machine,
        plan: Plan,
        run_progress: Callable[[], RunProgress],
    ) -> None:
        job, assignment, run = plan.job, plan.assignment, run_progress()
        size, length = job.data.batch_size or machine.batch_size, machine.num_samples
        self._plan, self._run_progress, self._is_loop = plan, run_progress, case.way in LOOPS
        self._num_prefetched, self._dataset = machine.num_prefetched, machine.dataset
        self._num_steps = 0
        self._channel, self.rows, self.seat = Channel(progress=run), None, None
        self.inputs, self.slicer = Inputs("key", 1), Slicer(job, assignment, run_progress, case.M)
        has_own_data = case.data in ("own", "non-iid")
        self._epochs = Epochs(
            job, assignment, run_progress, case.has_steps_option or has_own_data, 0.0
        )
        if assignment.reading == "leased" and run.lease_items:
            self.rows = SharedSamples(self._channel, EpochOrder(length, 0))
            self.rows.reserve(size * assignment.accumulation, size * (1 + machine.num_prefetched))
        common = Shuffled(length, size, "run", case.sorts_batches)

        def own(seat: int) -> Order:
            if seat == 0 and assignment.reading in ("sliced", "interleaved"):
                return common
            start = 0 if has_own_data else seat * (length // size) // case.M % (length // size)
            order = Shuffled(length, size, f"seat {seat}", case.sorts_batches)
            return Rotated(order, start, length // size)

        self._hand = LoaderState(common, own, length // size, size, self.rows)
        scripts = Shuffled(length, size, "the script's seed", case.sorts_batches)
        self._queue: deque[list[int]] = deque()
        if self._is_loop:  # it has drawn these before it joined, and the first update is left out
            self._queue.extend(scripts.between(0, 1, 1 + machine.num_prefetched))
            self.slicer.num_whole_steps, self.slicer.num_trained = WHOLE_STEPS, 1
            self.inputs.prefetched_steps = 2 + machine.num_prefetched
        num_undealt = len(self._queue) + self._is_loop
        self._batches = self._dealt(self._hand, num_undealt)
        self._paired: Iterator[Any] | None = None
        if case.loader == "paired":
            self._paired = chain(list(self._queue), self._dealt(replace(self._hand), num_undealt))
        self._has_stream = case.loader == "stream"
        if self._has_stream:  # it prefetches by itself, and ends if its script counts epochs
            epochs = count() if case.way == "marked" else range(case.epochs)
            self._queue, self._num_prefetched = deque(), 0
            rollouts = Shuffled(length, size, f"seat {run.seat}", case.sorts_batches)
            order = rollouts if case.way == "rl_loop" else common
            self._batches = self._streamed(order, epochs, machine.num_prefetched)
        if case.bug == "ignores_sampler":
            its_own = (batch for epoch in count() for batch in scripts.between(epoch, 0, length))
            self._batches = (batch for _, batch in zip(self._batches, its_own, strict=False))
        if case.way == "stream":
            num_ahead = machine.num_prefetched + MARGIN_STEPS * assignment.accumulation
            margin = num_ahead * size * (case.M + len(run.added_at))
            self.seat = StreamSeat(run, case.M, run.position, margin)
            samples = self.seat.samples_of(range(10**12))
            self._batches = iter(lambda: list(islice(samples, size)), [])

    def _dealt(self, hand: LoaderState, first: int) -> Iterator[Any]:
        for epoch in count():
            if self.rows is not None:
                yield from hand.leased_epoch(first, self._epochs)
            else:
                yield from self.slicer.epoch(hand, epoch, epoch * hand.num_batches, first)
            first = 0

    def _streamed(
        self, order: Order, epochs: Iterable[int], num_prefetched: int
    ) -> Iterator[list[int]]:
        """As in `learner/dataloader/sources.py`. The loop has taken the first batch."""
        num_taken = 1
        for number in epochs:
            is_first = number == 0
            first_batch, num_whole = (0, 1 + num_prefetched) if is_first else (num_taken, 0)
            epoch = StreamEpoch(self.slicer, first_batch, int(is_first), num_whole)
            requested = deque([WHOLE] * num_prefetched * is_first)
            batches = order.between(number, int(is_first), math.inf)
            for index, batch in enumerate(batches, int(is_first)):
                while len(requested) <= num_prefetched:
                    requested.append(epoch.slice_ahead(index + len(requested), len(requested)))
                own = list(requested.popleft().of(batch, 2))
                if epoch.keeps_next():
                    num_taken += 1
                    yield own
            if num_taken == first_batch:
                epoch.keep_last()
                num_taken += 1
                yield own

    @property
    def is_exhausted(self) -> bool:
        """Whether a stream has no more batches. It reads one ahead for that, as accelerate does."""
        if self._has_stream and not self._queue:
            self._queue.extend(islice(self._batches, 1))
        return self._has_stream and not self._queue

    def step(self) -> list[int]:
        """The samples of the next optimizer step."""
        run = self._channel.progress = self._run_progress()
        samples = []
        for _ in range(self._plan.assignment.accumulation):
            while len(self._queue) <= self._num_prefetched:
                self._queue.append(next(self._batches))
            batch = self._queue.popleft()
            if self._paired is not None and next(self._paired) != batch:
                raise Broken("paired loaders have different samples")
            self.inputs.see(torch.tensor([(self._dataset, sample) for sample in batch]))
            self._epochs.begin_batch()
            samples += batch
        self.inputs.end_step(str(self.seat.start if self.seat else self._hand.epoch))
        self.slicer.stepped(self._plan.assignment.accumulation)
        self._epochs.stepped(run.done)
        self._num_steps += 1
        if self.seat is not None:
            self.seat.stepped(run)
        return samples

    @property
    def received(self) -> Received:
        progress = self.slicer.progress
        if self.seat:
            progress = self.seat.progress(self._channel.progress, self._num_steps)
        leased = self.rows.step_samples if self.rows else 0
        return self.inputs.received._replace(progress=progress, leased_samples=leased)


class Site(LearnerNode):
    """`launch` is what an engine does. `state` is what it would tell `atoll up`."""

    world: JobWorld

    def __init__(self, world: JobWorld, island: SiteSpec) -> None:
        super().__init__(world, island)
        self.number = world.names.index(self.name)
        # Nothing may depend on a name, so that a seed can be played again with other names.
        self.rng, self.step_rng = (random.Random(f"{use} {self.number}") for use in "ab")
        self.machine = world.machines[self.number]
        self.plan = world.case.plan_of(self.machine)
        self.part = Part("r", SiteTable(name=self.name, on="here"), max_alone_s=MAX_ALONE_S)
        self.phase: PartPhase = "stopped"
        self.node = NodeState()
        self.loader: Loader | None = None
        self.is_lost = False
        self._stamp, self._launches = "", 0
        self._attempt, self._joined_s = Attempt(), 0.0
        self._restarts = Restarts(may_move=False)
        self._last_poll, self._silent_since_s = Poll({}), FOR_EVER_S

    @property
    def state(self) -> PartState:
        return PartState(self.phase, self._stamp, node=self.node)

    # ------------------------------------------------------------ the node

    def launch(self, comes_s: float) -> None:
        """Its machine is ready at `comes_s`."""
        self.kill()
        self._launches += 1
        self._stamp, self.node, self._restarts = self.part.stamp, NodeState(), Restarts(False)
        self._attempt = Attempt()
        self._last_poll, self._silent_since_s = Poll({}), FOR_EVER_S
        self.phase = "waiting"
        wait_s = max(0.0, comes_s - self.world.clock.now_s)
        queued_s = wait_s if self.machine.is_queued else 0.0
        self._later(queued_s, lambda: self._reach_run(load_s=wait_s - queued_s))

    def lose(self) -> None:
        self.kill()
        self._launches += 1
        self.phase, self.is_lost = "stopped", True
        self.world.oracle.loop_lost(self.number, is_unheard=not self._reaches_the_syncer)

    def _later(self, delay_s: float, action: Any) -> None:
        launches = self._launches
        self.world.clock.after(delay_s, lambda: action() if self._launches == launches else None)

    def _poll(self) -> Poll:
        now_s = self.world.clock.now_s
        if self._reaches_the_syncer:
            self._last_poll, self._silent_since_s = Poll(self.world.status()), FOR_EVER_S
            return self._last_poll
        self._silent_since_s = min(self._silent_since_s, now_s)
        return Poll(self._last_poll.status, "no answer", now_s - self._silent_since_s)

    def _reach_run(self, load_s: float) -> None:
        self.phase, poll = "running", self._poll()
        if not poll.answers:
            self._later(POLL_S, lambda: self._reach_run(max(0.0, load_s - POLL_S)))
        elif reason := why_not_start(self.part, poll):
            self._exit(reason)
        else:
            self._watch(Watchdog(self.part, self.world.clock.now_s))
            self._start_command(load_s)

    def _watch(self, watchdog: Watchdog) -> None:
        if reason := watchdog.tick(self._poll(), self.node, self.world.clock.now_s):
            self._exit(reason)
        else:
            self._later(POLL_S, lambda: self._watch(watchdog))

    def _exit(self, reason: ExitReason) -> None:
        self.kill()
        self._launches += 1
        self.node = changed(
            self.node,
            is_sent_home=reason.is_sent_home,
            has_learner=False,
            finished_steps=self._attempt.finished_steps,
        )
        self.phase = PartState.of_folder("", str(reason.code), "").phase
        self.world.oracle.site_exited(self.number, reason)
        if reason.code == site.MISTAKE and not reason.is_sent_home and self._reaches_the_syncer:
            self.world.syncer.tell(ev.GaveUp(self.name))

    # ------------------------------------------------------------ the supervisor

    def _start_command(self, load_s: float) -> None:
        self.node, self._attempt, self.loader = (
            changed(self.node, stage="starting"),
            Attempt(),
            None,
        )
        self._later(load_s, self._join)

    def _join(self) -> None:
        self._tell("joining")
        self.start()

    def _tell(self, kind: site.Kind, text: str = "") -> None:
        self._attempt.events.append(site.SiteEvent(kind, 1, text))

    def _report(self, outcome: SiteOutcome) -> None:
        self._tell("outcome", site.text_of(outcome))

    def _process_exits(self, status: int) -> None:
        attempt, now_s = self._attempt, self.world.clock.now_s
        self.kill()
        attempt.exit_code = status
        attempt.worked_s = attempt.has("joined") * (now_s - self._joined_s)
        self.node = changed(self.node, has_learner=False, finished_steps=attempt.finished_steps)
        self.world.oracle.process_exited(self.number, attempt.outcome)
        if attempt.finished_steps is not None and self._reaches_the_syncer:
            self.world.syncer.tell(ev.Finished(self.name, attempt.finished_steps))
        end = after_attempt(attempt)
        reason = end if isinstance(end, ExitReason) else after_failure(self._restarts, end, now_s)
        if reason is not None:
            self._exit(reason)
            return
        assert not isinstance(end, ExitReason)
        num_crashes = self.node.num_crashes + end.has_crashed
        self.node = changed(self.node, stage="restarting", why=end.why, num_crashes=num_crashes)
        self._later(self._restarts.pause_s, lambda: self._start_command(LOAD_S))

    # ------------------------------------------------------------ the script

    @property
    def is_training(self) -> bool:
        return self.alive and self.core.state.phase == TRAINING

    def sigkill(self) -> None:
        if self.is_training:
            self._process_exits(-9)

    def fail(self, is_caught: bool = False) -> None:
        """An exception in the loop. If the script catches it, Atoll only sees the process exit."""
        if self.is_training:
            run = self.core.state.run
            run_step = round(run.done_after(self.step) * run.budget)
            position = position_of(self.plan, self.step, run_step)
            self.world.oracle.raised(self.number, self.step)
            self._report(
                PartDone(self.step, False, True, position) if is_caught else Crashed(position)
            )
            self._leave_with(1, limit_s=25.0 * is_caught, is_done=is_caught)

    def preempt(self, for_s: float) -> None:
        if self.is_training:
            self._report(Preempted())
            self._attempt.is_stopped, self._back_s = True, self.world.clock.now_s + for_s
            self._leave_with(site.TOLD_TO_STOP, limit_s=25.0, is_done=False)

    def _leave_with(self, status: int, limit_s: float, is_done: bool) -> None:
        self._status = status
        self.tell(ev.LeaveAsked("the loop is over", limit_s, is_done))

    def evaluate_for(self, for_s: float, shows_life: bool) -> None:
        if not self.is_training or self.has_stopped or self.core.state.busy:
            return
        self.evaluate(for_s)
        for number in range(int(for_s / FORWARD_S) if shows_life else 0):
            self._after((1 + number) * FORWARD_S, self._forward_pass)

    def _forward_pass(self) -> None:
        if self.is_training:
            self.world.oracle.showed_life()
            self.tell(ev.SignOfLife())

    def _reset_process(self) -> None:
        super()._reset_process()
        self.stalled_until_s, self._status, self._num_samples = 0.0, 0, 0

    def _carry_out(self, effect: fx.Effect) -> None:
        if isinstance(effect, fx.Joined):
            self._tell("joined")
            self._joined_s = self.world.clock.now_s
            self.node = changed(self.node, stage="running", has_learner=True)
            case = self.world.case
            self.loader = Loader(case, self.machine, self.plan, lambda: self.core.state.run)
            self._num_samples = self.plan.assignment.step_size or self.machine.batch_size
            self.world.oracle.loop_began(self.number)
            self._after(0.0, self._end_loop if self.loader.is_exhausted else self._boundary)
        super()._carry_out(effect)
        if isinstance(effect, fx.Over):
            if outcome_of(effect.reason, effect.failed) == RunEnded():
                self.world.oracle.saw_end(self.number)  # `up` may stop it before it exits
            self._after(1.0, lambda: self._after_leaving(effect))

    def _after_leaving(self, over: fx.Over) -> None:
        self._tell("left")
        self.node = changed(self.node, has_learner=False)
        if outcome := outcome_of(over.reason, over.failed):
            self._report(outcome)
        outcome, is_stopped = self._attempt.outcome, self._attempt.is_stopped
        if isinstance(outcome, PartDone) and outcome.is_certain and self.world.case.way in LOOPS:
            self._await_end()
            return
        self._process_exits(site.MISTAKE if over.failed else self._status)
        if is_stopped and self.phase == "stopped":  # its scheduler queues it again
            self.launch(max(self._back_s, self.world.clock.now_s + LOAD_S))

    def _await_end(self) -> None:
        poll = self._poll()
        phase = poll.status.get("phase") if poll.answers else None
        if phase == ENDED:
            self.world.oracle.saw_end(self.number)
        if phase in (ENDED, SUSPENDED):
            self._report(RunEnded() if phase == ENDED else SentHome(poll.status["why"]))
            self._process_exits(0 if phase == ENDED else site.MISTAKE)
            return
        if poll.answers and self.name not in poll.status["finished"]:
            self.world.syncer.tell(ev.Finished(self.name, self.step))
        self._after(POLL_S, self._await_end)

    def _draw_step_s(self) -> float:
        jitter = 1 + self.spec.step_jitter * (2 * self.step_rng.random() - 1)
        return self._num_samples * self.machine.sample_s * jitter

    def _time_step(self) -> None:
        self.spec = replace(self.spec, step_s=self._num_samples * self.machine.sample_s)
        super()._time_step()

    def _current_lease_and_num_wanted(self) -> tuple[int, int]:
        rows = self.loader.rows if self.loader else None
        return (rows.reader.lease, rows.num_ahead) if rows else (0, 0)

    def _train(self) -> int:
        assert self.loader is not None
        state = self.core.state
        samples = self.loader.step()
        self._num_samples = len(samples)
        step = (self.name, state.incarnation, self.step + 1 - state.steps_before)
        is_cut_off = not (self.connection and self._reaches_the_syncer)
        self.world.oracle.trained(self.number, step, samples, is_cut_off)
        return len(samples)

    def _use_data(self) -> None:
        """After each step: see whether the script goes on."""
        case = self.world.case
        if self.step == 1:
            self._tell("stepped")
            self.node = changed(self.node, has_stepped=True)
        if self.step == 10:
            self._tell("trained")
        is_loop = case.way in LOOPS
        has_ended = self.step + 1 == case.loop_steps(self.machine) if is_loop else False
        has_ended |= self.loader.is_exhausted
        if not is_loop and (stops_at := self.machine.quits_at or case.stops_at):
            has_ended = self.core.state.run.share_done >= stops_at
        if self.world.bug == "always_crashes" and self.step == (BUG_STEP if is_loop else 3):
            self._after(0.0, self.fail)
        elif self.world.bug == "hangs" and self.step == BUG_STEP:
            self.stall(FOR_EVER_S)
        elif has_ended:
            self._after(0.0, self._end_loop)

    def _begin_step(self) -> None:
        has_data = not (self.loader and self.loader.is_exhausted)
        if self.stalled_until_s < FOR_EVER_S and has_data:
            self._after(
                max(self._draw_step_s(), self.stalled_until_s - self.world.clock.now_s),
                self._finish_step,
            )

    def _end_loop(self) -> None:
        state, case = self.core.state, self.world.case
        if state.phase == OVER or not self.is_training:
            return
        if self.has_stopped:  # `step` only returns when the run has more for it to do
            self._after(1.0, self._end_loop)
            return
        share = self.machine.quits_at or case.stops_at or 1.0
        is_exhausted = self.loader and self.loader.is_exhausted
        if is_exhausted and self.step + 1 < case.loop_steps(self.machine):
            share = 1.0  # it hasn't got to the step at which it quits
        is_cut_off = self.world.syncer.alive and not self._reaches_the_syncer
        self.world.oracle.loop_ended(self.number, share, self.step, is_cut_off)
        self._report(PartDone(self.step, case.waits_for_model or case.way not in LOOPS))
        self._leave_with(0, 25.0 + 2 * state.run.sync_interval * self.step_s, is_done=True)
