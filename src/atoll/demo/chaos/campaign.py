"""Runs a demo with injected faults from start to finish, for `atoll chaos` and the benchmarks.

The *storm* is the period in which faults are injected. It begins once all learners are training,
and lasts for `minutes`. Then the processes that were hit last get time to recover, and the run is
stopped. Even after an error, all processes are stopped and all faults are ended.

    time               what has happened
    0                  the processes are started
    `_all_training_s`  every learner has taken a step, and something is merged
    `begun_s`          `WARM_ROUNDS` later, the storm begins
    + `minutes`        the storm ends
    `ended_s`          all have recovered and `SETTLE_ROUNDS` have passed, or `HEAL_S` has run out
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec

from atoll.common.observe.status import Status
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import read_invite, text_of
from atoll.common.protocol.passes import Role
from atoll.core.settings import SettingsError
from atoll.demo import report
from atoll.demo.chaos.fault_file import TimedFault
from atoll.demo.chaos.faults import Targets
from atoll.demo.chaos.injector import Injector, versions_in
from atoll.demo.chaos.kinds import KINDS
from atoll.demo.chaos.network import Links
from atoll.demo.chaos.orders import obeying
from atoll.demo.file import DemoFile
from atoll.demo.session import Session
from atoll.launcher.config.new_folder import refuse_taken
from atoll.launcher.config.ports import LOOPBACK, free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.node.part import Part
from atoll.launcher.progress import Progress
from atoll.launcher.request import LaunchRequest
from atoll.launcher.up import Launch

ALL_TRAINING_S = 600.0
"""The time allowed for all learners to start training."""
HEAL_S = 120.0
"""The time allowed for recovery after the storm."""
WARM_ROUNDS = 2.0
"""How long to wait before the first fault, in rounds (H steps, or one merge of every fragment)."""
SETTLE_ROUNDS = 1.5
"""How many rounds to wait after the last recovery, so that pending work is merged."""
START_S = 120.0
"""Extra budget, in seconds of training, for learners that start before the others."""


def run_for(file: DemoFile, minutes: float) -> DemoFile:
    """Return a copy of `file` with a free port, and enough budget for a storm of `minutes`."""
    train, local = file.train, file.local
    if local.min_step_s <= 0:
        raise SettingsError(
            "local.min_step_s is 0: set it, for example to 0.5. Without it, the other sites "
            "train faster when one is killed, and the metrics are wrong"
        )
    steps = (START_S + 60 * minutes + HEAL_S) / local.min_step_s
    steps_per_round = file.syncer.protocol.H
    steps += WARM_ROUNDS * steps_per_round
    budget_tokens = int(steps * local.learners * train.batch_size * train.model.context)
    syncer = file.syncer.with_table("run", budget_tokens=budget_tokens, budget_steps=0)
    return replace(file, syncer=syncer.with_table("service", port=free_port()))


@dataclass(slots=True)
class Campaign:
    """A run with faults. Times are in seconds since its processes were started (-1: not yet)."""

    root: Path
    """The run's folder."""
    file: DemoFile
    faults: list[TimedFault]
    minutes: float
    """How long the storm lasts."""
    on_progress: Callable[[Campaign], None] = lambda _: None
    """Called several times a second. Benchmarks use it to take their own measurements."""
    begun_s: float = -1.0
    """When the storm began, `WARM_ROUNDS` after all learners were training."""
    ended_s: float = -1.0
    """When the run began to be stopped."""
    session: Session = field(init=False)
    """Launches the processes and follows the run. `run` creates it, and the next two."""
    links: Links = field(init=False)
    """A proxy for each learner's link to the syncer, for network faults."""
    injector: Injector = field(init=False)
    """Injects the faults from a thread, and notes when their targets have recovered."""
    _all_training_s: float = float("inf")
    """When all learners were first seen training."""
    _status: Status = field(default_factory=Status)
    """The syncer's last status, to tell a new answer from a repeated one."""

    def run(self) -> Generator[Progress, None, None]:
        """Run the campaign, yielding its progress for display. Call `report` afterwards."""
        refuse_taken(self.root, "--dir")
        folder = RunFolder(self.root)
        self.file = run_for(self.file, self.minutes)
        sites = self.file.sites(folder)
        self.links = Links(self.file.syncer.service.port, len(sites.sites))
        with ExitStack() as stack:
            stack.callback(self.links.close)
            self.links.open()
            launch = Launch(LaunchRequest(sites, folder, adapt=self._with_fault_hooks))
            self.session = Session(self.file, launch, self._on_progress)
            run_dir = folder.state / sites.name
            targets = Targets(self.links, self.file.names, run_dir, self.orders)
            self.injector = Injector(self.faults, targets, launch.say, lambda: self.now_s)
            updates = stack.enter_context(closing(self.session.run()))
            stack.callback(self.injector.stop)
            for progress in updates:
                yield progress
                if self.injector.error is not None:
                    raise self.injector.error
                if self.is_over:
                    self.session.measure_loss(progress)
                    break
            self.ended_s = self.now_s

    def report(self) -> report.Report:
        """How the run went. Faults that couldn't be injected are listed and count as not healed."""
        injected = [struck.fault for struck in self.injector.struck]
        left_out = [report.Fault(fault.who, fault.kind) for fault in self.injector.left_out]
        self.session.faults = injected + left_out
        return self.session.report()

    @property
    def orders(self) -> Path:
        """The folder with the files that tell processes to simulate a fault (see `orders.py`)."""
        return self.root / "links"

    @property
    def now_s(self) -> float:
        """Seconds since the run's processes were started."""
        return time.monotonic() - self.session.launch.began_s

    @property
    def storm_s(self) -> float:
        """Seconds since the storm began (-1: not yet)."""
        return self.now_s - self.begun_s if self.begun_s >= 0 else -1.0

    @property
    def is_over(self) -> bool:
        """Whether the storm is over, and all processes have recovered or run out of time."""
        since_storm_s = self.storm_s - 60 * self.minutes
        if self.begun_s < 0 or since_storm_s < 0:
            return False
        injected = self.injector.struck
        recovered_s = [fault.back_s for fault in injected if fault.is_back]
        have_all_recovered = self.injector.is_over and len(recovered_s) == len(injected)
        last_recovery_s = max(recovered_s, default=self.begun_s + 60 * self.minutes)
        has_settled = self.now_s >= last_recovery_s + SETTLE_ROUNDS * self._round_s + 2.0
        return (have_all_recovered and has_settled) or since_storm_s > HEAL_S

    # ------------------------------------------------------------ helpers

    @property
    def _round_s(self) -> float:
        """How long it takes to merge every fragment once."""
        return self.file.syncer.protocol.H * self.file.local.min_step_s

    def _with_fault_hooks(self, part: Part) -> Part:
        """Change a part (the syncer or a site) before it is launched, so that faults can hit it.

        Its command runs through `victim.py`. A site connects through its own proxied link, and
        joins as a guest (an untrusted site) if a fault will make it falsify its uploads.
        """
        self.orders.mkdir(exist_ok=True)
        victim_command = obeying(self.orders, part.name)
        # The command begins with the words that start Atoll (`part.atoll`). Replace those.
        arguments = shlex.split(part.table.command)[len(part.atoll) :]
        table = replace(part.table, command=shlex.join([*victim_command, *arguments]))
        # With `healthy_s` = 0, the command is restarted however often it dies.
        part = msgspec.structs.replace(part, table=table, healthy_s=0.0)
        if part.is_syncer:
            return part
        folder = self.session.folder
        invite = read_invite(folder.own_invite(part.name))
        liars = {fault.who for fault in self.faults if KINDS[fault.kind].group == "lie"}
        if part.name in liars:
            invite = invite.with_pass(folder.own_secret(), part.name, Role.LEARNER)
        address = Address(LOOPBACK, self.links.ports[self.file.names.index(part.name)])
        invite_text = text_of(replace(invite, addresses=(address,))).decode()
        return msgspec.structs.replace(part, invite=invite_text)

    def _on_progress(self, session: Session) -> None:
        """Called regularly in the main thread: check what has recovered, and start the faults once
        all learners are training.
        """
        progress = session.launch.progress
        has_answered = progress.status is not self._status  # each answer is a new object
        self._status = progress.status
        self.injector.note(self._status if has_answered else {})
        if self.begun_s < 0:
            self._begin_when_all_train(progress)
        self.on_progress(self)

    def _begin_when_all_train(self, progress: Progress) -> None:
        members = progress.status.get("learners", {}).values()
        training = [
            member for member in members if member["step"] > 0 and member["state"] == "live"
        ]
        # A version above 0 shows that the first merge has happened.
        if len(training) == self.file.local.learners and max(versions_in(progress.status)) > 0:
            self._all_training_s = min(self._all_training_s, self.now_s)
        if self.now_s >= self._all_training_s + WARM_ROUNDS * self._round_s:
            self.begun_s = self.now_s
            self.session.launch.say(
                "run", f"all {len(training)} sites are training: starting the faults"
            )
            self.injector.begin()
        elif self.now_s > ALL_TRAINING_S:
            raise EngineError(
                f"only {len(training)} of {self.file.local.learners} sites are training "
                f"after {ALL_TRAINING_S:.0f} s: see {self.root / 'logs'}, or start fewer"
            )
