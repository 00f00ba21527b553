"""What runs on each node of a site: `atoll run`, with a way to the syncer.

The invite is only completed here, because a tunnel's port isn't known earlier. The command starts
once the syncer answers. A site that only costs money is stopped (`watchdog.py`). A site that gives
up tells the run, so that nobody waits for it.
"""

from __future__ import annotations

import logging
import os
import shlex
import signal
import socket
import time
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from atoll.common.observe.account import account_in
from atoll.common.observe.status import Status
from atoll.common.protocol import site
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import invite_in, text_of
from atoll.common.protocol.private import replace_private
from atoll.common.store.disk import write_whole
from atoll.common.store.log import OtherRun
from atoll.common.watcher import RefusedHereError, Watcher, tell_given_up
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.core.states import FINISHING
from atoll.launcher.config.run_folder import LOOPBACK, RunFolder, free_port
from atoll.launcher.config.sites import HERE
from atoll.launcher.node.endings import ExitReason
from atoll.launcher.node.part import CAN_MOVE, COPY_NOTES, PART, Part
from atoll.launcher.node.restarts import Restarts
from atoll.launcher.node.site_program import SiteProgram
from atoll.launcher.node.state import LastHeard, StateFile
from atoll.launcher.node.supervisor import CommandLine, Supervisor
from atoll.launcher.node.tunnel import CONNECT_S, Forward, commands_to_relay, tunnel_commands
from atoll.launcher.node.watchdog import Watchdog, is_alone, why_not_start
from atoll.threads import exit_on_crash, new_thread

PROBE_S = 5.0
"""How long a site tries before it says so. A tunnel gets the time to try each route as well."""
MOST_NOTES = 5
POLL_S, LOADING_POLL_S = 10.0, 2.0
"""A site that is still loading asks more often, because the syncer exits soon after the end."""
HEARD = "heard.json"

log = logging.getLogger("atoll.run")


def supervise_site(part: Part, home: Path, only_probe: bool) -> ExitReason:
    """Run a site on this node, in its folder `home`."""
    invite = invite_in(part.invite.encode(), home / PART)
    own = home / f"node-{socket.gethostname()}"  # nodes may share the folder
    own.mkdir(exist_ok=True)
    with ExitStack() as stack:
        forward, commands, port = None, [], free_port()
        if part.tunnel is not None:
            commands = tunnel_commands(part.tunnel, (port, part.port), own)
        elif part.is_relayed:
            commands = commands_to_relay((port, invite.addresses[0].port))
        if commands:
            forward = stack.enter_context(Forward(commands))
            invite = replace(invite, addresses=(Address(LOOPBACK, port),))
        probe_s = PROBE_S + 2 * CONNECT_S * (len(commands) + part.is_relayed)

        folder = RunFolder(Path(part.table.folder) if part.table.on == HERE else home)
        checkpoint = folder.of_learner(part.name)
        watcher, report = Watcher(invite), StateFile(None if only_probe else home)
        with suppress(OSError, msgspec.DecodeError):  # the machine may have rebooted
            report.update(
                heard=msgspec.json.decode((checkpoint / HEARD).read_bytes(), type=LastHeard)
            )
        while True:
            poll = watcher.poll()
            if poll.answers or poll.status.get("phase") in (ENDED, SUSPENDED):
                break
            tunnel_why = forward.why_not if forward else ""
            if poll.silent_s > (PROBE_S if tunnel_why else probe_s):
                why = f"can't reach the syncer ({tunnel_why or poll.why}): {_fix(part)}"
                if only_probe or is_alone(part, poll):
                    return ExitReason(site.PROBE_FAILED if only_probe else site.MISTAKE, why)
                if report.state.stage != "unreachable":
                    log.warning("%s", why)
                report.update(stage="unreachable", why=why)
            time.sleep(0.5)
        if only_probe:
            return ExitReason(0, "the syncer answers")
        if reason := why_not_start(part, poll):
            report.update(is_sent_home=reason.is_sent_home, encoded_problem=reason.encoded_problem)
            return reason
        log.info("the syncer answers")
        with suppress(FileNotFoundError):
            notes = (home / COPY_NOTES).read_text(errors="replace").splitlines()[:MOST_NOTES]
            report.update(warnings=tuple(f"this site {note}" for note in notes))
        if part.continues and poll.status["phase"] in (FINISHING, ENDED):
            os.environ[site.MUST_TRAIN] = "1"

        file = own / "run.invite"
        replace_private(file, text_of(invite))
        checkpoint.mkdir(parents=True, exist_ok=True)
        # It may take any time to start, because downloading a large model takes hours.
        line = CommandLine(shlex.split(part.table.command))
        program = SiteProgram(line, invite, str(file), part.name, checkpoint)
        restarts = Restarts(may_move=CAN_MOVE in os.environ, healthy_s=part.healthy_s)
        stopped_by_us: list[ExitReason] = []

        def stop_if_needless() -> None:
            stopped_by_us.append(_await_reason_to_stop(part, watcher, report, checkpoint))
            os.kill(os.getpid(), signal.SIGTERM)

        new_thread("alone", stop_if_needless, on_crash=exit_on_crash).start()
        reason = Supervisor(program, restarts, report).run()
        reason = stopped_by_us[0] if stopped_by_us else reason
        report.update(is_sent_home=reason.is_sent_home, encoded_problem=reason.encoded_problem)
        if reason.code == site.MISTAKE and not reason.is_sent_home:
            tell_given_up(invite, part.name)
        return reason


def _remember(status: Status, report: StateFile, folder: Path) -> None:
    if status.get("merging"):  # until then, the run doesn't know what kind of model it has
        heard = LastHeard(
            progress=status["health"]["progress"],
            merges_as_new=status["merges_as_new"],
            training=status["training"],
            has_whole_loops=status["has_whole_loops"],
            account=account_in(status),
        )
        report.update(heard=heard)
        with suppress(OSError):
            write_whole(folder / HEARD, msgspec.json.encode(heard).decode())


def _await_reason_to_stop(
    part: Part, watcher: Watcher, report: StateFile, folder: Path
) -> ExitReason:
    """Wait until the site only costs money, and say why."""
    usual_pause_s = min(POLL_S, part.max_alone_s / 4) if part.max_alone_s else POLL_S
    watchdog = Watchdog(part, time.monotonic())
    while True:
        try:
            poll = watcher.poll()
        except (RefusedHereError, OtherRun) as error:
            return ExitReason(site.MISTAKE, str(error))
        _remember(poll.status, report, folder)
        if reason := watchdog.tick(poll, report.state, time.monotonic()):
            return reason
        is_early = report.state.stage != "running" or not poll.status.get("merging")
        time.sleep(min(LOADING_POLL_S, usual_pause_s) if is_early else usual_pause_s)


def _fix(part: Part) -> str:
    if part.has_store:
        return "mount the run's folder here, or name the bucket's keys in [launch] secrets"
    if part.is_relayed:
        return "keep the machine on that has run `atoll up`, and let it forward ports to this one"
    way = "allow SSH from here to its machine" if part.tunnel else "open its port"
    return f"{way}, or keep the run in a bucket with [launch] at"
