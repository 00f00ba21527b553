"""Runs a demo with injected faults from start to finish, for `atoll chaos` and the benchmarks.

`Campaign.run` starts a network proxy, launches the syncer and the sites, and follows their
progress. Once all sites are training, it starts the *storm*: the period in which the `Injector`
causes faults. When the processes have recovered from it, the run is stopped (`timeline.py`). Even
after an error, all faults are ended and all processes are stopped.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from pathlib import Path

from atoll.common.observe.status import Status
from atoll.demo.chaos.fault_file import TimedFault
from atoll.demo.chaos.fault_hooks import FaultHooks
from atoll.demo.chaos.faults import Targets
from atoll.demo.chaos.injector import Injector, versions_in
from atoll.demo.chaos.network import Links
from atoll.demo.chaos.timeline import StormTimeline, with_budget_for_storm
from atoll.demo.file import DemoFile
from atoll.demo.report import Fault, Report
from atoll.demo.session import Session
from atoll.launcher.config.new_folder import refuse_taken
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.progress import Progress
from atoll.launcher.request import LaunchRequest
from atoll.launcher.up import Launch

ALL_TRAINING_S = 600.0
"""The time allowed for all learners to start training."""


@dataclass(slots=True)
class Campaign:
    """A run with faults. Iterate over `run`, then call `report`."""

    root: Path
    """The run's folder."""
    file: DemoFile
    """The demo's settings. `run` adjusts the budget to the storm, and chooses the port."""
    faults: list[TimedFault]
    """The faults to inject."""
    minutes: float
    """How long the storm lasts."""
    on_progress: Callable[[Campaign], None] = lambda _: None
    """Called several times a second. Benchmarks use it to take their own measurements."""

    # `run` sets the remaining fields.
    timeline: StormTimeline = field(init=False)
    links: Links = field(init=False)
    """The proxy, with a link to the syncer for each learner, for network faults."""
    session: Session = field(init=False)
    """Launches the processes and follows the run."""
    injector: Injector = field(init=False)
    ended_s: float = -1.0
    """`now_s` when the run began to be stopped; -1 until then."""
    _last_status: Status = field(default_factory=Status)

    @property
    def now_s(self) -> float:
        """Seconds since the run's processes were started."""
        return time.monotonic() - self.session.launch.began_s

    @property
    def orders_folder(self) -> Path:
        """The folder with the files that tell processes to simulate a fault (see `orders.py`)."""
        return self.root / "links"

    def run(self) -> Generator[Progress, None, None]:
        """Run the campaign, yielding its progress for display."""
        refuse_taken(self.root, "--dir")
        folder = RunFolder(self.root)
        file = self.file = _with_free_port(with_budget_for_storm(self.file, self.minutes))
        round_s = file.syncer.protocol.H * file.local.min_step_s  # a round has H steps
        self.timeline = StormTimeline(round_s, length_s=60 * self.minutes)
        sites = file.sites(folder)
        self.links = Links(file.syncer.service.port, len(sites.sites))
        # The stack unwinds in reverse: end the faults, stop the processes, close the proxy.
        with ExitStack() as stack:
            stack.callback(self.links.close)
            self.links.open()

            proxy_ports = dict(zip(file.names, self.links.ports, strict=True))
            # The hooks change how each process is started, so that faults can reach it.
            hooks = FaultHooks(folder, self.faults, self.orders_folder, proxy_ports)
            launch = Launch(LaunchRequest(sites, folder, adapt=hooks.adapt))
            self.session = Session(file, launch, disturb=self._poll)
            run_dir = folder.state / sites.name
            targets = Targets(self.links, file.names, run_dir, self.orders_folder)
            self.injector = Injector(self.faults, targets, launch.say, clock=lambda: self.now_s)

            updates = stack.enter_context(closing(self.session.run()))
            stack.callback(self.injector.stop)
            for progress in updates:
                yield progress
                if self.injector.error is not None:
                    raise self.injector.error
                if self.timeline.should_stop(self.now_s, self.injector.recovery_times_s()):
                    self.session.measure_loss(progress)
                    break
            self.ended_s = self.now_s

    def report(self) -> Report:
        """How the run went. Faults that couldn't be injected are listed and count as not healed."""
        injected = [each.fault for each in self.injector.injected]
        left_out = [Fault(fault.who, fault.kind) for fault in self.injector.left_out]
        self.session.faults = injected + left_out
        return self.session.report()

    def _poll(self, session: Session) -> None:
        """Note which faults have healed, and start the storm when it is due. The session calls this
        several times a second, in the main thread.
        """
        status = session.launch.progress.status
        # While the syncer is down, the launcher repeats the last status object that it got.
        has_syncer_answered = status is not self._last_status
        self._last_status = status
        self.injector.note_recoveries(status if has_syncer_answered else {})
        if not self.timeline.has_begun:
            self._begin_storm_if_ready(status)
        self.on_progress(self)

    def _begin_storm_if_ready(self, status: Status) -> None:
        """Start the injector after the warm-up. Raises EngineError if the sites don't start."""
        learners = status.get("learners", {}).values()
        num_training = sum(each["step"] > 0 and each["state"] == "live" for each in learners)
        num_expected = self.file.local.learners
        # A version above 0 shows that the first merge has happened.
        if num_training == num_expected and max(versions_in(status)) > 0:
            self.timeline.note_all_training(self.now_s)
        if self.timeline.is_warmed_up(self.now_s):
            self.timeline.begun_s = self.now_s
            self.session.launch.say(
                "run", f"all {num_training} sites are training: starting the faults"
            )
            self.injector.begin()
        elif self.now_s > ALL_TRAINING_S:
            raise EngineError(
                f"only {num_training} of {num_expected} sites are training "
                f"after {ALL_TRAINING_S:.0f} s: see {self.root / 'logs'}, or start fewer"
            )


def _with_free_port(file: DemoFile) -> DemoFile:
    """Choose the syncer's port now, because the proxy has to know it before the launch."""
    return replace(file, syncer=file.syncer.with_table("service", port=free_port()))
