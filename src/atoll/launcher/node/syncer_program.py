"""Runs `atoll syncer` under a supervisor, on a node that `atoll up` has set up.

`atoll part` calls `supervise_syncer` with a `Part`, which describes what this node should run. When
the syncer exits, the first row that applies decides what the supervisor does:

    another syncer has taken over              exit with `site.MISTAKE` (2): the user has to act
    the syncer reports a user's mistake        the same
    it exited in order, and the run has ended  exit with 0, unless `part.keeps_serving` is set
    a stop signal came in a suspended run      exit with `site.MISTAKE`: it needs `atoll up` again
    a stop signal came                         exit with 75, which lets a scheduler start it again
    anything else, such as a crash             restart the syncer, which resumes from its log
"""

from __future__ import annotations

import os
import shlex
import signal
import time
import tomllib
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from atoll.common.observe.status import load_status
from atoll.common.protocol import site
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.private import replace_private
from atoll.common.store import StoreError
from atoll.common.watcher import Watcher
from atoll.core.outcomes import Refused
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.ports import LOOPBACK
from atoll.launcher.config.run_file import parse
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import HERE
from atoll.launcher.node.attempt import Attempt
from atoll.launcher.node.endings import RUN_IS_OVER, STOPPED, ExitReason
from atoll.launcher.node.notifier import Notifier
from atoll.launcher.node.part import Part, syncers_folder
from atoll.launcher.node.program import CommandLine
from atoll.launcher.node.restarts import FailedStart, Restarts
from atoll.launcher.node.run_events import EventFinder
from atoll.launcher.node.state import StateFile
from atoll.launcher.node.supervisor import Supervisor
from atoll.threads import exit_on_crash, new_thread

FENCED = 3
"""The syncer's exit code if another syncer has taken over the run."""
POLL_S = 60.0
"""How often to check whether the run has ended or is suspended."""
STOP_TIMEOUT_S = 40.0
"""How long the syncer gets after a stop signal, to write a last snapshot."""


def supervise_syncer(part: Part, home: Path) -> ExitReason:
    """Run the syncer on this node, and return why it has ended. `home` is the part's folder."""
    is_on_users_machine = part.table.on == HERE
    if is_on_users_machine:  # the run folder exists already
        folder = RunFolder(Path(part.table.folder))
    else:
        folder = RunFolder(home / syncers_folder(part.run_id))
        for name, text in part.files.items():  # the invite and the keys
            (folder.root / name).parent.mkdir(parents=True, exist_ok=True)
            replace_private(folder.root / name, text.encode())
        folder.update(earlier_account=part.earlier_account)
    folder.save_settings(parse(tomllib.loads(part.settings)))
    program = SyncerProgram(part, folder)
    may_stop_when_unused = part.max_alone_s and not part.keeps_serving  # 0 means no time limit
    if may_stop_when_unused:
        new_thread("needless", program.stop_when_unused, on_crash=exit_on_crash).start()
    # Another node would rarely help: a syncer mostly fails because its store is unreachable.
    restarts = Restarts(may_move=False, healthy_s=part.healthy_s)
    supervisor = Supervisor(program, restarts, StateFile(home))
    if part.keeps_serving or not part.notify:  # with `keeps_serving`, `atoll down` has started it
        return supervisor.run()
    finder = EventFinder(part.run, part.name, program.saved_phase())
    notifier = Notifier(
        part,
        home,
        _own_watcher(part, folder),
        lambda poll: finder.at_syncer(poll.status, time.monotonic()),
    )
    reason = supervisor.run()
    notifier.close(has_trained=False, was_stopped=reason == STOPPED)
    return reason


def _own_watcher(part: Part, folder: RunFolder) -> Watcher:
    """A watcher for the syncer on this machine. It can read the last status after the exit."""
    invite = invite_at(folder.root)
    if invite.store:
        return Watcher(invite)
    return Watcher(replace(invite, addresses=(Address(LOOPBACK, part.port),)), folder.blobs())


@dataclass(frozen=True, slots=True)
class SyncerProgram:
    """The supervisor's `Program` for the syncer. Unlike a trainer's, its exit code is reliable."""

    part: Part
    folder: RunFolder

    def command(self) -> CommandLine:
        """The syncer's command, with the path of the run's settings as its last argument."""
        settings_path = self.folder.resolved
        words = [*shlex.split(self.part.table.command), str(settings_path)]
        # A run in a bucket or shared folder can move to another machine. The syncer compares its
        # own placement with the one in the store, to see whether it has been replaced.
        placement = {site.PLACEMENT: self.part.placement} if self.part.has_store else {}
        return CommandLine(words, dict(os.environ) | placement, leave_s=STOP_TIMEOUT_S)

    def why_not_joining(self, attempt: Attempt) -> str:
        """Why the syncer doesn't answer yet. For a syncer, "joined" means that it answers."""
        return "Atoll is still loading"

    def joined(self) -> None:
        """Do nothing: the syncer logs its own start."""

    def ended(self, attempt: Attempt) -> ExitReason | FailedStart:
        """Decide from the exit code and the run's saved phase whether to exit or restart."""
        got_stop_signal = attempt.is_stopped
        if attempt.exit_code == FENCED:
            return ExitReason(site.MISTAKE, "another syncer has taken over the run")
        if attempt.exit_code == site.MISTAKE:
            outcome = attempt.outcome
            why = outcome.why if isinstance(outcome, Refused) else "see the syncer's error above"
            return ExitReason(site.MISTAKE, why)
        # With `keeps_serving`, the syncer is restarted even after the run's end, because `atoll
        # down` has to fetch the model from it.
        has_exited_in_order = attempt.exit_code == 0 or got_stop_signal
        if has_exited_in_order and not self.part.keeps_serving and self.saved_phase() == ENDED:
            return RUN_IS_OVER
        if got_stop_signal and self.saved_phase() == SUSPENDED:
            why = "the run is suspended: repeat your `atoll up` command to continue"
            return ExitReason(site.MISTAKE, why)
        if got_stop_signal:
            return STOPPED
        # A syncer that has answered counts as having worked. Any other error is taken to be
        # temporary, like an outage, so the syncer gets the longest series of restarts.
        return replace(attempt.as_failure(has_progressed=attempt.has("joined")), is_outage=True)

    def stop_when_unused(self) -> None:
        """Stop the supervisor once the run has been over or suspended for `max_alone_s`.

        Otherwise the syncer would stay forever in a suspended run, or if it was restarted after the
        run's end.
        """
        last_needed_s = time.monotonic()
        while time.monotonic() - last_needed_s < self.part.max_alone_s:
            time.sleep(min(POLL_S, self.part.max_alone_s / 4))
            if self.saved_phase() not in (ENDED, SUSPENDED):
                last_needed_s = time.monotonic()
        os.kill(os.getpid(), signal.SIGTERM)

    def saved_phase(self) -> str | None:
        """The run's phase in the last status that the syncer has saved; None if unknown."""
        with suppress(StoreError):
            return load_status(self.folder.blobs()).get("phase")
        return None
