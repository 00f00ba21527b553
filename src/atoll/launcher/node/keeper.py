"""Runs one site on a node that `atoll up` has set up. `atoll part` calls `supervise_site`.

This adds five steps to what `atoll run` does:

    1. Open an SSH tunnel to the syncer, if the site needs one, and point the invite at it.
    2. Wait until the syncer answers. Only then start the training command.
    3. Stop the command if it only wastes machine time (`run_polling.py`).
    4. If the site gives up, tell the syncer, so that no other site waits for it.
    5. Meanwhile, stand by to replace a lost syncer (`standby.py`), and tell the user of events
       (`notifier.py`).

A *part* is the syncer or one site, as `atoll up` starts it (`part.py`). The *invite* holds the
syncer's address and the site's credentials. A *relayed* site reaches the syncer through the user's
machine. The exit codes and environment variables are defined in `common/protocol/site.py`.
"""

from __future__ import annotations

import logging
import os
import shlex
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path

from atoll.common.protocol import site
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import Invite, invite_in, text_of
from atoll.common.protocol.private import replace_private
from atoll.common.store.log import OtherRun
from atoll.common.syncer_client import tell_done, tell_given_up, tell_no_files
from atoll.common.watcher import Poll, Watcher
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.core.states import FINISHING
from atoll.launcher.config.ports import LOOPBACK, free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import HERE
from atoll.launcher.node.endings import ExitReason
from atoll.launcher.node.notifier import Notifier, has_results
from atoll.launcher.node.part import CAN_MOVE, COPY_NOTES, PART, Part
from atoll.launcher.node.program import CommandLine
from atoll.launcher.node.restarts import Restarts
from atoll.launcher.node.run_events import EventFinder, RunEvent
from atoll.launcher.node.run_polling import await_reason_to_stop, load_last_heard
from atoll.launcher.node.site_program import SiteProgram
from atoll.launcher.node.standby import Standby
from atoll.launcher.node.state import StateFile
from atoll.launcher.node.supervisor import Supervisor
from atoll.launcher.node.tunnel import CONNECT_S, Forward, commands_to_relay, tunnel_commands
from atoll.launcher.node.watchdog import has_waited_too_long, why_not_start
from atoll.threads import exit_on_crash, new_thread

PROBE_S = 5.0
"""How long a site tries to reach the syncer before it reports a problem. A tunnel gets additional
time for each of its routes.
"""
MAX_UPLOAD_CONFLICTS = 5
"""How many conflicts between uploaded files and the site's own are shown to the user."""

log = logging.getLogger("atoll.run")


def supervise_site(part: Part, home: Path, only_probe: bool) -> ExitReason:
    """Run a site on this node, and return why it has ended. `home` is the part's folder.

    With `only_probe`, this only tests whether the syncer can be reached.
    """
    invite = invite_in(part.invite.encode(), home / PART)
    node_folder = home / f"node-{socket.gethostname()}"  # a site's nodes may share `home`
    node_folder.mkdir(exist_ok=True)
    local_port = free_port()
    commands = _commands_for_tunnel(part, invite, local_port, node_folder)
    if commands:
        invite = replace(invite, addresses=(Address(LOOPBACK, local_port),))
    # Relaying through the user's machine is one more SSH hop.
    num_ssh_routes = len(commands) + (1 if part.is_relayed else 0)
    probe_s = PROBE_S + 2 * CONNECT_S * num_ssh_routes

    with Forward(commands) if commands else nullcontext() as tunnel:
        node = _SiteNode(part, home, invite, only_probe)
        if only_probe:
            result = node.wait_for_syncer(tunnel, probe_s)
            return result if isinstance(result, ExitReason) else ExitReason(0, "the syncer answers")
        return node.run(tunnel, probe_s, node_folder / "run.invite")


def _commands_for_tunnel(
    part: Part, invite: Invite, local_port: int, node_folder: Path
) -> list[list[str]]:
    """Alternative `ssh` commands that forward `local_port` to the syncer; empty if not needed."""
    if part.tunnel is not None:
        return tunnel_commands(part.tunnel, local_port, part.port, node_folder)
    if part.is_relayed:
        return commands_to_relay(local_port, invite.addresses[0].port)
    return []


class _SiteNode:
    """The steps of `supervise_site`, and the state that they share."""

    def __init__(self, part: Part, home: Path, invite: Invite, only_probe: bool) -> None:
        self._part = part
        self._home = home
        self._invite = invite
        self._only_probe = only_probe
        # A site on the user's own machine keeps its checkpoint in the run's folder.
        run_folder = RunFolder(Path(part.table.folder) if part.table.on == HERE else home)
        self._checkpoint = run_folder.of_learner(part.name)
        """The folder with the site's copy of the model."""
        self._watcher = Watcher(invite)
        """Polls the syncer for the run's status."""
        self._state_file = StateFile(None if only_probe else home)
        """The part's `state.json`, which `atoll up` reads. A probe doesn't write it."""
        self._standby: Standby | None = None
        self._has_served = False
        """Whether the standby has ever taken over. It then announces the run's events."""

    def run(self, tunnel: Forward | None, probe_s: float, invite_file: Path) -> ExitReason:
        """Run the site, with its standby and its notifier, and return why it has ended."""
        part, state_file = self._part, self._state_file
        load_last_heard(state_file, self._checkpoint)  # from before a restart or reboot
        finder = EventFinder(part.run, part.name)

        def events_in(poll: Poll) -> Iterator[RunEvent]:
            yield from finder.at_site(poll)
            if self._has_served:
                yield from finder.at_syncer(poll.status, time.monotonic())

        def on_takeover() -> None:
            self._has_served = True
            notifier.tell(finder.takeover())

        notifier = Notifier(part, self._home, Watcher(self._invite), events_in)
        if part.has_store and part.is_on_ssh_machine and os.environ.get("NODE_RANK", "0") == "0":
            self._standby = Standby(part, self._home, self._invite, state_file, on_takeover)
        reason = self._wait_and_train(tunnel, probe_s, invite_file)
        if self._standby:
            self._standby.close()
        notifier.close(
            has_trained=state_file.state.has_stepped,
            was_stopped=reason.code == site.TOLD_TO_STOP,
        )
        return reason

    def _wait_and_train(
        self, tunnel: Forward | None, probe_s: float, invite_file: Path
    ) -> ExitReason:
        poll = self.wait_for_syncer(tunnel, probe_s)
        if isinstance(poll, ExitReason):
            return poll
        if reason := why_not_start(self._part, poll):  # the run is over or suspended
            self.report_exit(reason)
            return reason
        log.info("the syncer answers")
        self.report_upload_conflicts()
        # `atoll up --continue` on an ended run: the command may only join if its new config makes
        # the run longer. Otherwise it would overwrite its earlier results.
        if self._part.continues and poll.status["phase"] in (FINISHING, ENDED):
            os.environ[site.MUST_TRAIN] = "1"  # the command inherits this, and checks it on joining
        return self.supervise_command(invite_file)

    def wait_for_syncer(self, tunnel: Forward | None, probe_s: float) -> Poll | ExitReason:
        """Poll until the syncer answers, or the run is known to be over or suspended.

        After `probe_s` of silence, a probe fails. A real start warns, and goes on trying until
        the part's `max_alone_s` has passed. If `ssh` has reported an error, the shorter `PROBE_S`
        applies instead of `probe_s`.
        """
        while True:
            poll = self._watcher.poll()
            if poll.answers or poll.status.get("phase") in (ENDED, SUSPENDED):
                return poll
            tunnel_error = tunnel.errors if tunnel else ""
            if poll.silent_s > (PROBE_S if tunnel_error else probe_s):
                fix = _how_to_connect(self._part)
                why = f"can't reach the syncer ({tunnel_error or poll.why}): {fix}"
                if self._only_probe:
                    return ExitReason(site.PROBE_FAILED, why)
                if has_waited_too_long(self._part, poll):
                    return ExitReason(site.MISTAKE, why)
                if self._state_file.state.stage != "unreachable":  # warn only once
                    log.warning("%s", why)
                self._state_file.update(stage="unreachable", why=why)
            time.sleep(0.5)

    def report_upload_conflicts(self) -> None:
        """Warn the user of conflicts between the uploaded files and the site's own.

        Unpacking the upload has listed them in the file `COPY_NOTES`, one per line.
        """
        with suppress(FileNotFoundError):
            text = (self._home / COPY_NOTES).read_text(errors="replace")
            notes = text.splitlines()[:MAX_UPLOAD_CONFLICTS]
            self._state_file.add_warnings(f"this site {note}" for note in notes)

    def report_exit(self, reason: ExitReason) -> None:
        """Leave the details of the exit in the state file, for `atoll up`."""
        self._state_file.update(
            is_sent_home=reason.is_sent_home, encoded_problem=reason.encoded_problem
        )

    def supervise_command(self, invite_file: Path) -> ExitReason:
        """Run the training command until it is over, or until the watchdog stops it."""
        part, state_file, checkpoint = self._part, self._state_file, self._checkpoint
        replace_private(invite_file, text_of(self._invite))
        checkpoint.mkdir(parents=True, exist_ok=True)
        # The command gets no time limit for joining: downloading a large model can take hours.
        line = CommandLine(shlex.split(part.table.command))
        program = SiteProgram(
            line, self._invite, str(invite_file), part.name, checkpoint, self._report_files
        )
        may_move = CAN_MOVE in os.environ  # the engine could restart the site on another node
        restarts = Restarts(may_move=may_move, healthy_s=part.healthy_s)
        watchdog_reasons: list[ExitReason] = []  # the watchdog's thread adds at most one
        has_command_ended = threading.Event()

        def run_watchdog() -> None:
            watchdog_reasons.append(
                await_reason_to_stop(part, self._watcher, state_file, checkpoint)
            )
            if not has_command_ended.is_set():
                os.kill(os.getpid(), signal.SIGTERM)  # the supervisor then stops the command

        new_thread("alone", run_watchdog, on_crash=exit_on_crash).start()
        supervisor = Supervisor(program, restarts, state_file)
        reason = supervisor.run()
        has_command_ended.set()
        reason = watchdog_reasons[0] if watchdog_reasons else reason
        self.report_exit(reason)
        self._tell_if_given_up(reason)
        if watchdog_reasons:  # its signal was only meant for the command
            supervisor.forget_stop()
        self._stay_for_standby(reason, lambda: supervisor.was_told_to_stop)
        return reason

    def _tell_if_given_up(self, reason: ExitReason) -> None:
        # `MISTAKE` means that the user has to fix something, so nobody restarts this site. If it
        # was "sent home", the run itself has told it to exit, and the syncer knows already.
        if reason.code == site.MISTAKE and not reason.is_sent_home:
            tell_given_up(self._invite, self._part.name)

    def _report_files(self) -> None:
        """Tell the syncer if this site has no files, so that `atoll down` can do without it."""
        part = self._part
        may_be_switched_off = part.notify and part.is_on_ssh_machine and part.table.nodes == 1
        if may_be_switched_off and not has_results(self._home):
            tell_no_files(self._invite, part.name)

    def _stay_for_standby(self, reason: ExitReason, must_stop: Callable[[], bool]) -> None:
        """After the command's end, stay while the run has no other syncer than this standby."""
        standby, watcher = self._standby, Watcher(self._invite)
        has_told = standby is None or standby.is_serving
        while standby and standby.is_ready and not must_stop():
            try:
                poll = watcher.poll()
            except OtherRun:
                return
            phase = poll.status.get("phase")
            # After the run's end, the syncer exits by itself once the other sites have left.
            is_needed = standby.is_serving or not (poll.answers or phase == ENDED)
            if not is_needed or phase == SUSPENDED or has_waited_too_long(self._part, poll):
                return
            self._state_file.update(stage="only_standby")
            if standby.is_serving and not has_told:  # the lost syncer hasn't heard of this exit
                has_told = True
                self._tell_if_given_up(reason)
                if (steps := self._state_file.state.finished_steps) is not None:
                    tell_done(self._invite, self._part.name, steps)
            time.sleep(1.0)


def _how_to_connect(part: Part) -> str:
    """Advice for a user whose site can't reach the syncer."""
    if part.has_store:
        return "mount the run's folder here, or name the bucket's keys in [launch] secrets"
    if part.is_relayed:
        return "keep the machine on that has run `atoll up`, and let it forward ports to this one"
    way = "allow SSH from here to its machine" if part.tunnel else "open its port"
    return f"{way}, or keep the run in a bucket with [launch] at"
