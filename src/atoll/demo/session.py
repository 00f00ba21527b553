"""Runs a demo through the launcher, measures its held-out loss, and writes its report.

Both `atoll demo` and `atoll chaos` use a `Session`. They inject their faults through its `disturb`
callback.
"""

from __future__ import annotations

import math
import os
import signal
import time
from collections.abc import Callable, Generator
from contextlib import closing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from atoll.common.links import LinkError
from atoll.common.observe.tape.read import read_tapes
from atoll.common.protocol.invite import read_invite
from atoll.common.syncer_client import tell_evaluation
from atoll.demo.file import DemoFile
from atoll.demo.healing import heal
from atoll.demo.report import KILL, Fault, Report, build_report
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.progress import Progress
from atoll.launcher.up import Launch

if TYPE_CHECKING:
    from atoll.demo.held_out_loss import PublishedLoss


@dataclass(slots=True)
class Session:
    """One demo run. Iterate over `run`, then call `report`."""

    file: DemoFile
    launch: Launch
    disturb: Callable[[Session], None] = lambda _: None
    """Called several times a second during the run. It may inject faults, for example by `kill`."""
    faults: list[Fault] = field(default_factory=list)
    """The injected faults."""
    published: PublishedLoss | None = None
    """Measures the loss. It is created on first use."""
    _measure_at_s: float | None = None
    _has_seen_end: bool = False

    @property
    def folder(self) -> RunFolder:
        """The run's folder."""
        return self.launch.folder

    def run(self) -> Generator[Progress, None, None]:
        """Start everything, and yield the progress until all learners have exited."""
        with closing(self.launch.run()) as updates:
            for progress in updates:
                if progress.status and not self.folder.report.exists():
                    self.disturb(self)  # first: after a measurement, the status may be old
                    self._measure_if_due(progress)
                yield progress

    def _measure_if_due(self, progress: Progress) -> None:
        """Measure the loss at regular intervals, and once more at the run's end."""
        next_s = time.monotonic() + self.file.local.evaluate_every_s
        if self._measure_at_s is None:
            self._measure_at_s = next_s
        has_ended = progress.phase == "ended"
        is_due = progress.trained > 0 and time.monotonic() >= self._measure_at_s
        if (has_ended or is_due) and not self._has_seen_end:
            self._measure_at_s = next_s
            self._has_seen_end = has_ended
            self.measure_loss(progress)

    def kill(self, learner: str) -> None:
        """Kill a learner, as if its machine had failed."""
        process = self.launch.progress.status["learners"][learner]["process"]
        at_s = round(time.monotonic() - self.launch.began_s, 2)
        self.faults.append(Fault(learner, KILL, at_s, at_s))
        pid = int(process.partition("-")[0])  # see `assembly._process_name`
        os.kill(pid, signal.SIGKILL)
        self.launch.say(learner, "was killed on purpose (SIGKILL)")

    def measure_loss(self, progress: Progress) -> None:
        """Measure the loss of the merged model, and show it on the dashboard."""
        try:
            loss = self._published().measure()
        except LinkError as error:
            self.launch.say("follower", f"can't read the model to measure its loss: {error}")
            return
        if not math.isnan(loss):
            progress.loss = loss
            tell_evaluation(read_invite(self.folder.invite), loss)

    def _published(self) -> PublishedLoss:
        from atoll.demo.held_out_loss import PublishedLoss  # deferred: it imports torch

        self.published = self.published or PublishedLoss(self.folder, self.file.train)
        return self.published

    def report(self) -> Report:
        """Write and return the report, or return the existing one. Call this after `run`."""
        if self.folder.report.exists():
            return Report.read(self.folder.report)
        if self.faults:
            heal(self.faults, read_tapes(self.folder.tapes), self.launch.began_s)
        report = build_report(self.folder, self.file, self._published(), self.faults)
        report.write(self.folder.report)
        return report
