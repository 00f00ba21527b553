"""A learner with several processes: they all do the same jobs between the same two steps.

At each boundary, every process reports which jobs it is ready to do (`Row`), and reads the rows
from the previous boundary. If a job was ready in every process then, they all do it now. The rows
are one step old, so no process waits longer than it already does for the training loop's
collectives. The run's progress and the decision to stop come from the same rows, so all processes
agree on them.

Jobs and tensors travel in background threads (`Courier`), which never touch the model:

    first process    a job from the driver ──► each process gets its part ──► `ready`
    every process    its part of a copy ──► the first one puts them together ──► driver
"""

from __future__ import annotations

import logging
import math
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import NamedTuple, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from atoll.core import events as ev
from atoll.core.ids import CutId
from atoll.core.reasons import Reason
from atoll.learner.driver import Crossed, LearnerDriver, Mailbox, NewLease, RunProgress, StepReport
from atoll.learner.errors import LearnerOverError
from atoll.learner.model_access import (
    CarriedOut,
    CutJob,
    DriversModel,
    InstallJob,
    Job,
    ModelAccess,
    Received,
    Staging,
    TakenCut,
    has_passed,
)
from atoll.learner.ranks import EVERY_PROCESS, Ranks, Row
from atoll.links import LinkError
from atoll.tensors import Layout
from atoll.tensors.published import Published
from atoll.tensors.shares import Boxes, givers, local_layout, put_share, share_of

MIN_PATIENCE_S = 5.0
"""When leaving, wait at least this long for the other processes to end their loops."""
PAUSE_S = 0.01
"""The pause between boundaries when no steps are being taken."""
GOES_ON, IS_OVER, HAS_FAILED, HAS_DIED = range(4)
JOBS_AHEAD = 4
"""How many jobs may be ready at a time. Their tensors take up memory."""
NAP_S = 0.5
_NO_CUT = CutId("", 0, 0)
NO_VERSION = Published(-1, torch.empty(0), "")


log = logging.getLogger("atoll.learner")


class Together:
    """Replaces `OneProcess` in each process of a learner that has several.

    `whole` is the layout of the whole model, `model` this process's part, and `boxes` the parts of
    all processes. Only the first process has a `driver`.
    """

    can_leave_alone = False

    def __init__(
        self,
        ranks: Ranks,
        whole: Layout,
        boxes: Sequence[Boxes],
        model: ModelAccess,
        driver: LearnerDriver | None = None,
    ):
        self.ranks, self.driver = ranks, driver
        self.mailbox = Mailbox()
        """Not the driver's mailbox. It is filled from the rows, so every process sees the same."""
        self.tokens = 0
        """Tokens that all processes have trained on, as of the previous boundary."""
        self.leaves_within_s = math.inf
        """Time left before exit. Infinite until a process is told to leave or ends its loop."""
        self.now_s = 0.0
        """The first process's clock, so that all processes agree on deadlines."""
        self._model = model
        self._whole, self._box = whole, boxes[ranks.rank]
        fragments = range(whole.num_fragments)
        model.held = dict.fromkeys(fragments, NO_VERSION)
        self.held = dict.fromkeys(fragments, NO_VERSION)
        """The installed version of each fragment. Only the first process has the values."""
        theirs = None if driver is None else driver.mailbox
        self.courier = Courier(ranks, whole, boxes, model, theirs, (theirs or self.mailbox).die)
        self._num_done = 0
        self._num_trained = 0
        self._out_of_step, self._raise_at_step = "", 0
        self._delayed: list[object] = []
        self._rows: list[Row] = []

    def count_steps_of(self, optimizer: Optimizer) -> None:
        """Count the optimizer's steps, to notice when processes are out of step."""

        def stepped(*_: object) -> None:
            self._num_trained += 1

        optimizer.register_step_post_hook(stepped)

    # ------------------------------------------------------------ in the training thread

    def all_tokens(self, own: int) -> int:
        """See `OneProcess`. The rows include this process's tokens too."""
        return self.tokens

    def must_leave(self, was_told: bool) -> bool:
        """Decided by the rows, not by `was_told`, so that all loops end after the same step."""
        return self.leaves_within_s < math.inf

    def cross(self, report: StepReport, *, is_closing: bool = False, stop: bool = False) -> None:
        """Do the jobs that were ready everywhere at the previous boundary, and send our row.

        This only waits for processes that haven't yet reached the previous boundary.
        """
        self._raise_if_out_of_step()
        rows = self._rows = self.ranks.finish_gather()
        done = CarriedOut()
        if rows:
            self._apply_rows(rows)
            num_done = min(row.ready for row in rows)
            if num_done > self._num_done:
                done = self._carry_out(self.courier.take(num_done - self._num_done))
                self._num_done = num_done
        if self.driver is not None:
            tell = self.driver.tell
            for item in self._delayed:  # held back one step, until that step's tokens are known
                tell(item)
            tell(Crossed(report._replace(tokens=self.tokens), done))
        self._delayed = [self.mailbox.inbox.get() for _ in range(self.mailbox.inbox.qsize())]
        self.ranks.start_gather(self._row(report, is_closing, stop))

    def cross_until(
        self, report: StepReport, should_stop: Callable[[LearnerDriver], bool], *, is_closing: bool
    ) -> None:
        """Keep doing jobs, without training, until `should_stop` is true in the first process."""
        while True:
            stop = self.driver is not None and should_stop(self.driver)
            self.cross(report, is_closing=is_closing, stop=stop)
            if self._rows and self._rows[0].stop and self._rows[0].is_closing == is_closing:
                return
            time.sleep(PAUSE_S)

    def wait(self, report: StepReport, is_there: Callable[[], bool], limit_s: float) -> None:
        """Keep doing jobs, without training, until `is_there()`. All processes stop together."""
        self.cross(report)
        until_s = self.now_s + limit_s
        while not is_there() and self.now_s < until_s and self.mailbox.over is None:
            time.sleep(PAUSE_S)
            self.cross(report)

    def wait_until_joined(self, limit_s: float) -> str:
        """See `OneProcess`."""

        def should_stop(driver: LearnerDriver) -> bool:
            theirs = driver.mailbox
            has_ended = theirs.cause is not None or theirs.over is not None
            is_late = time.monotonic() > driver.moved_s() + limit_s
            return theirs.joined or has_ended or is_late

        self.cross_until(StepReport(), should_stop, is_closing=False)
        return self.mailbox.why_not_joined()

    def leave(self, report: StepReport, leave: ev.LeaveAsked) -> None:
        """Send the remaining work once every process has ended its loop."""
        until_s, limit_s = math.inf, leave.limit_s

        def should_stop(driver: LearnerDriver) -> bool:
            nonlocal until_s
            mailbox = driver.mailbox
            if math.isinf(until_s) and self._rows and all(row.is_closing for row in self._rows):
                left_s = min(limit_s, self.leaves_within_s)
                until_s = time.monotonic() + left_s
                driver.tell(replace(leave, limit_s=left_s))
            is_over = mailbox.over is not None and self._is_idle(driver)
            return is_over or mailbox.cause is not None or time.monotonic() > until_s

        self.ranks.patience_s = max(limit_s, MIN_PATIENCE_S)
        report = report._replace(leaves_within_s=min(limit_s, report.leaves_within_s))
        self.cross_until(report, should_stop, is_closing=True)

    def install_final(self, report: StepReport) -> None:
        """Install the final model in every process."""
        if self.driver is not None:
            for job in self.driver.final_installs():
                self.driver.mailbox.order(job)
        self.cross_until(report, self._is_idle, is_closing=False)

    def versions(self) -> dict[int, Tensor]:
        """This process's part of the installed versions. All processes have to call this between
        the same two steps.
        """
        found = {}
        for fragment, held in self.held.items():
            numel = self._whole.fragments[fragment].numel
            values = _flat(numel) if self.driver is None else held.values
            self.ranks.broadcast(values)
            found[fragment] = share_of(self._whole, fragment, self._box, values).contiguous()
        return found

    def stop(self, limit_s: float, is_in_order: bool) -> None:
        """See `OneProcess`."""
        if self.driver is not None:
            self.driver.join(limit_s)
        self.courier.stop(limit_s if is_in_order else 0.1)

    def _is_idle(self, driver: LearnerDriver) -> bool:
        """Whether all of the driver's jobs are done."""
        return not driver.mailbox.jobs and not self.courier.ready

    def _apply_rows(self, rows: Sequence[Row]) -> None:
        mailbox, first = self.mailbox, rows[0]
        # All processes have to be at the same step. Otherwise their parameters differ.
        trained = [row.trained for row in rows if not row.is_closing]
        if len(set(trained)) > 1 and not self._out_of_step:
            self._out_of_step = (
                f"this learner's processes are out of step (optimizer steps taken: {trained}): "
                f"{EVERY_PROCESS}"
            )
            self._raise_at_step = max(trained) + 1
        self._raise_if_out_of_step()
        self.tokens = sum(row.tokens for row in rows)
        self.leaves_within_s = min(row.leaves_within_s for row in rows)
        self.now_s = first.now_s
        mailbox.joined, mailbox.incarnation = first.joined, first.incarnation
        mailbox.progress = RunProgress(first.merged, first.budget, first.settled, first.in_steps)
        code, _, sentence = first.text.partition(" ")
        if first.end == GOES_ON:
            mailbox.trouble = sentence
        elif first.end == HAS_DIED:
            mailbox.cause = mailbox.cause or LinkError(sentence)
        else:
            mailbox.over, mailbox.failed = Reason(code, sentence), first.end == HAS_FAILED

    def _raise_if_out_of_step(self) -> None:
        """Raise after the same step in every process, so that none of them hangs."""
        if self._out_of_step and self._num_trained >= self._raise_at_step:
            raise LearnerOverError(self._out_of_step)

    def _row(self, report: StepReport, is_closing: bool, stop: bool) -> Row:
        num_ready = sum(1 for _ in takewhile(Ready.is_there, list(self.courier.ready)))
        able = self._num_done + num_ready
        row = Row(able, self._num_trained, report.tokens, report.leaves_within_s, is_closing)
        if self.driver is None:
            return row
        mailbox = self.driver.mailbox
        end, text = GOES_ON, f"trouble {mailbox.trouble}"
        if mailbox.cause is not None:
            end, text = HAS_DIED, f"died {type(mailbox.cause).__name__}: {mailbox.cause}"
        elif mailbox.over is not None:
            end = HAS_FAILED if mailbox.failed else IS_OVER
            text = f"{mailbox.over.code} {mailbox.over.sentence}"
        return row._replace(
            stop=stop,
            now_s=time.monotonic(),
            joined=mailbox.joined,
            incarnation=mailbox.incarnation,
            end=end,
            text=text,
            **mailbox.progress._asdict(),
        )

    def _carry_out(self, jobs: Sequence[Ready]) -> CarriedOut:
        """Do this process's part of the jobs. The first process returns a report for the driver."""
        ordered = {}
        for job in jobs:
            if isinstance(job.mine, NewLease):
                self.mailbox.leases.append(job.mine)
            else:
                ordered[job.mine] = job.ordered
        done = self._model.carry_out(list(ordered))
        assert not done.left, "all processes were ready for these jobs"
        whole = [self.courier.gather(cut) for cut in done.cuts]
        if self.driver is None:
            self.held.update(self._model.held)
            return CarriedOut()
        installs = tuple(cast(InstallJob, ordered[each]) for each in done.installs)
        for install in installs:
            self.held[install.fragment] = install.published
        cuts = []
        for cut, gathered in zip(done.cuts, whole, strict=True):
            order, staging = cast(CutJob, ordered[cut.job]), cast(GatheredCut, gathered)
            if isinstance(order, CopyJob):
                order.taken.put(staging)
            else:
                cuts.append(TakenCut(order, staging, self.held[order.fragment]))
        return CarriedOut(tuple(cuts), installs)


def _flat(numel: int) -> Tensor:
    """Host memory for fp32 values, whatever the script's default dtype and device are."""
    return torch.empty(numel, dtype=torch.float32, device="cpu")


def reshard(model: nn.Module | None) -> None:
    """Make FSDP gather its parameters again, because the gathered copies may be out of date."""
    from torch.distributed.fsdp import FSDPModule

    for module in model.modules() if model is not None else ():
        if isinstance(module, FSDPModule):
            module.reshard()


# ---------------------------------------------------------------- what the driver sees


class GatheredCut(Staging):
    """A whole fragment, assembled from the processes' parts, which arrive asynchronously."""

    def __init__(self, numel: int):
        super().__init__(numel, torch.device("cpu"))
        self._is_there = threading.Event()
        self.why_not = ""

    def complete(self, why_not: str = "") -> None:
        """Wake the reader: all parts have arrived, or `why_not` says why they never will."""
        self.why_not = why_not
        self._is_there.set()

    def values(self) -> Tensor:
        """The fragment. Waits for the other processes, so keep it off the training thread."""
        self._is_there.wait()
        if self.why_not:
            raise LinkError(self.why_not)
        return self.host


@dataclass(eq=False, slots=True)
class CopyJob(CutJob):
    """A copy of a fragment for version 0. The result goes to `taken`, not to the driver's inbox."""

    taken: queue.SimpleQueue[Staging] = field(default_factory=queue.SimpleQueue)


class GatheredModel(DriversModel):
    """The driver's view of a model that is spread over several processes."""

    def __init__(self, layout: Layout, dtypes: Mapping[str, torch.dtype], mailbox: Mailbox):
        super().__init__(layout, dtypes)
        self._mailbox = mailbox

    def give_back(self, staging: Staging) -> None:
        """Nothing to do: whole fragments have their own memory."""

    def snapshot(self, fragment: int) -> Tensor:
        """The current values of a fragment. Waits for the next boundary."""
        job = CopyJob(fragment, _NO_CUT)
        self._mailbox.order(job)
        return job.taken.get().values()


# ---------------------------------------------------------------- jobs


class Ready(NamedTuple):
    """This process's part of a job. The first process also has the driver's job."""

    mine: Job | NewLease
    ordered: Job | NewLease | None = None

    def is_there(self) -> bool:
        """Whether the job could be done now."""
        return not isinstance(self.mine, InstallJob) or has_passed(self.mine.ready)


@dataclass(frozen=True, slots=True)
class JobHeader:
    """Describes a job to the other processes. It is followed by their parts of the tensors."""

    fragment: int = -1
    rule: str = ""
    """The receipt rule for an install. Empty for a cut."""
    has: tuple[bool, ...] = ()
    """Which of an install's tensors follow."""
    version: int = -1
    lease: NewLease | None = None


class Courier:
    """Two threads in each process: one distributes the jobs, the other collects the cuts.

    `mailbox` is the driver's, so only the first process has one.
    """

    def __init__(
        self,
        ranks: Ranks,
        whole: Layout,
        boxes: Sequence[Boxes],
        model: ModelAccess,
        mailbox: Mailbox | None,
        on_crash: Callable[[Exception], None],
    ):
        self.ready: deque[Ready] = deque()
        """The next jobs, in the same order in every process."""
        self._ranks, self._whole, self._boxes, self._model = ranks, whole, boxes, model
        self._mailbox, self._on_crash = mailbox, on_crash
        self._givers = givers(whole, boxes)
        self._parts = [local_layout(whole, each).fragments for each in boxes]
        self._room = threading.Semaphore(JOBS_AHEAD)
        self._copied: queue.SimpleQueue[tuple[int, Staging, GatheredCut | None] | None]
        self._copied = queue.SimpleQueue()
        self._stopped = False
        works = (self._take_jobs, self._send_cuts)
        if mailbox is not None:
            works = (self._hand_out_jobs, self._gather_cuts)
        self._threads = [
            threading.Thread(target=self._run, args=(work,), name=name, daemon=True)
            for work, name in zip(works, ("atoll-jobs", "atoll-cuts"), strict=True)
        ]

    def start(self) -> None:
        """Start the threads."""
        for thread in self._threads:
            thread.start()

    def stop(self, limit_s: float) -> None:
        """Stop the threads."""
        self._stopped = True
        self._copied.put(None)
        if self._mailbox is not None:
            self._mailbox.wake.set()
        for thread in self._threads:
            if thread.is_alive():
                thread.join(limit_s)

    def _run(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:  # top of the thread: the training thread re-raises it
            is_at_work = torch.distributed.is_initialized()  # scripts may destroy the group on exit
            if not self._stopped and is_at_work:
                trace = None if isinstance(error, LinkError) else error
                log.error("this learner's processes lost contact: %s", error, exc_info=trace)
                self._on_crash(error)

    # ------------------------------------------------------------ in the training thread

    def take(self, num_jobs: int) -> list[Ready]:
        """Take the next jobs. All processes do them now."""
        taken = [self.ready.popleft() for _ in range(num_jobs)]
        for _ in taken:
            self._room.release()
        return taken

    def gather(self, cut: TakenCut) -> GatheredCut | None:
        """Queue this process's part of a cut. In the first process, returns the whole cut."""
        assert cut.staging is not None, "the copy was just made"
        fragment, gathered = cut.job.fragment, None
        if self._mailbox is not None:
            gathered = GatheredCut(self._whole.fragments[fragment].numel)
        self._copied.put((fragment, cut.staging, gathered))
        return gathered

    # ------------------------------------------------------------ jobs

    def _hand_out_jobs(self) -> None:
        """In the first process: send the driver's jobs to all processes."""
        assert self._mailbox is not None, "only the first process has the driver"
        mailbox = self._mailbox
        while not self._stopped:
            mailbox.wake.wait(NAP_S)
            mailbox.wake.clear()
            while mailbox.leases:
                self._hand_out(mailbox.leases.popleft())
            while mailbox.jobs:
                if not mailbox.jobs[0].withdrawn:
                    self._hand_out(mailbox.jobs[0])
                mailbox.jobs.popleft()  # not earlier, or `_is_idle` could miss this job
        for rank in range(1, self._ranks.size):
            self._ranks.send_plain(None, rank, self._ranks.shares)

    def _hand_out(self, job: Job | NewLease) -> None:
        while not self._room.acquire(timeout=NAP_S):
            if self._stopped:
                return
        tensors: tuple[Tensor | None, ...] = ()
        if isinstance(job, NewLease):
            header = JobHeader(lease=job)
        elif isinstance(job, InstallJob):
            received = job.received
            tensors = received.flat()
            has = tuple(each is not None for each in tensors)
            header = JobHeader(job.fragment, received.rule, has, job.published.version)
        else:
            header = JobHeader(job.fragment)
        for rank in range(1, self._ranks.size):
            self._ranks.send_plain(header, rank, self._ranks.shares)
            for share in self._shares(header.fragment, tensors, rank):
                if share is not None:
                    self._ranks.send(share, rank, self._ranks.shares)
        self.ready.append(Ready(self._job(header, self._shares(header.fragment, tensors, 0)), job))

    def _shares(
        self, fragment: int, tensors: Sequence[Tensor | None], rank: int
    ) -> list[Tensor | None]:
        """A process's part of each tensor."""
        box = self._boxes[rank]
        return [
            None if each is None else share_of(self._whole, fragment, box, each).contiguous()
            for each in tensors
        ]

    def _take_jobs(self) -> None:
        """In the other processes: receive the jobs from the first one."""
        ranks = self._ranks
        while (header := ranks.receive_plain(JobHeader | None, 0, ranks.shares)) is not None:
            numel = self._model.layout.fragments[header.fragment].numel if header.has else 0
            shares = [
                ranks.receive(_flat(numel), 0, ranks.shares) if is_there else None
                for is_there in header.has
            ]
            self.ready.append(Ready(self._job(header, shares)))

    def _job(self, header: JobHeader, shares: Sequence[Tensor | None]) -> Job | NewLease:
        """This process's part of a job."""
        if header.lease is not None:
            return header.lease
        if not shares:
            return CutJob(header.fragment, _NO_CUT)
        published, base, accepted = shares
        assert published is not None, "an install has a version"
        received = Received(header.rule, published, base, accepted)
        version = Published(header.version, NO_VERSION.values, "")
        return InstallJob(header.fragment, version, *self._model.bring(received))

    # ------------------------------------------------------------ cuts

    def _send_cuts(self) -> None:
        """In the other processes: send the local part of each copy, if it is needed."""
        while (item := self._copied.get()) is not None:
            fragment, staging, _ = item
            if self._ranks.rank in self._givers[fragment]:
                self._ranks.send(staging.values(), 0, self._ranks.cuts)
            self._model.give_back(staging)

    def _gather_cuts(self) -> None:
        """In the first process: put the parts together."""
        while (item := self._copied.get()) is not None:
            fragment, staging, gathered = item
            assert gathered is not None, "`gather` makes one in the first process"
            try:
                for rank in self._givers[fragment]:
                    share = staging.values()
                    if rank != 0:
                        empty = _flat(self._parts[rank][fragment].numel)
                        share = self._ranks.receive(empty, rank, self._ranks.cuts)
                    put_share(self._whole, fragment, self._boxes[rank], share, gathered.host)
            except Exception as error:
                gathered.complete(f"one of this learner's processes has died: {error}")
                raise
            self._model.give_back(staging)
            gathered.complete()
