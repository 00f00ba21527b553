"""The driver of `atoll up`: starts the parts of a run that aren't running, and follows the run.

    `_start`          check the machines, upload the code, and run the setup (`preparation.py`)
    `_start_syncer`   start the syncer, and wait until it answers
    `_start_sites`    check that the sites can reach it, start them, and wait until they train
    `run`             poll the run and report on it, until no site remains

A *part* is the syncer or a site. Its *place* (`part.table.on`, from the run file) is a machine or
cluster, which is accessed through an *engine*. The place `HERE` is this machine. `Launch` does the
I/O, and yields the progress for `cli/up.py` to display. `what_to_start.py` decides which parts to
start, and `LaunchCore` how to react to a poll.

Repeating the command is safe: parts that already run as requested are left alone. If a new part
fails before all sites have taken a step, everything that this command has started is stopped again.
A new run that has merged nothing is then removed as well, apart from its logs (`rollback.py`).
"""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator
from contextlib import ExitStack, suppress
from typing import assert_never

from atoll.common.observe.dashboard.past import load_history
from atoll.common.protocol.invite import Invite
from atoll.common.store.log import documents
from atoll.common.syncer_client import (
    UnknownInviteError,
    tell_done,
    tell_given_up,
)
from atoll.common.watcher import Poll, Watcher, dashboard_address
from atoll.core.reasons import ENDED
from atoll.core.wording import enumerated, printable
from atoll.launcher.actions import Action, Fail, Observation, PartAction, Show
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.run_folder import RUNS
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.core import LaunchCore
from atoll.launcher.earlier_model import read_note
from atoll.launcher.engines import Engine
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.gpus import describe_gpus
from atoll.launcher.engines.here import Here
from atoll.launcher.known_run import KnownRun
from atoll.launcher.leave_copies import leave_copies, standbys_of
from atoll.launcher.log_excerpts import last_command_lines, latest_line
from atoll.launcher.node.part import Part, PartState
from atoll.launcher.part_logs import PartLogs
from atoll.launcher.placement import PlaceSurvey
from atoll.launcher.places import Places, in_parallel, naming_errors
from atoll.launcher.preparation import Preparation
from atoll.launcher.progress import Incident, Progress
from atoll.launcher.request import LaunchRequest
from atoll.launcher.rollback import Rollback
from atoll.launcher.site_list import revoke_removed_sites, send_site_list
from atoll.launcher.syncer_access import reaching, read_saved_status
from atoll.launcher.timeouts import POLL_S
from atoll.launcher.what_to_start import parts_to_start, unreported_finishes, without_finished_sites

ALREADY_UP = (
    "is already up, so nothing was started. If you have changed something that it should use, add "
    "--continue or --new"
)
LOSES_FILES = "loses its files when its job ends: write checkpoints to a volume or a bucket"
STAGE_LABELS = {
    "running": "",
    "unreachable": "cut off",
    "setting_up": "setting up",
    "only_standby": "only syncer",
}
"""What the user sees for a running site's stage, where that differs from the stage's name."""
PHASE_LABELS = {"waiting": "queued", "over": "finished"}
"""What the user sees for a site's phase, where that differs from the phase's name. The engine
reports the *phase*. Within the phase "running", the site's supervisor reports the *stage*."""


class Launch:
    """One `atoll up` command. Iterate over `run()`, and always close that generator."""

    def __init__(self, request: LaunchRequest) -> None:
        self.request = request
        self.name = request.file.name
        """The run's name."""
        self.folder = request.folder
        """The run's folder on this machine, with its keys and settings."""
        self.known = KnownRun(continues=request.continues, repeat=request.repeat)
        """The run's parts, their last known states, and the syncer's last status."""
        self.core = LaunchCore(self.known)
        self.places = Places(request.file.name, request.folder)
        """The engine of each place."""
        self.progress = Progress()
        """What the user sees. `run` changes this one object, and yields it again and again."""
        self.began_s = time.monotonic()
        """The origin of the times shown with messages. It is reset when the syncer is started."""
        self.dashboard = ""
        """The dashboard's address, once the syncer answers. Empty if the run had already ended."""
        self.was_over = False
        """Whether the run had ended before this command, which therefore trains nothing."""
        self._preparation = Preparation(request, self.places, self.known, self.say)
        self._logs = PartLogs(self.known, self.places, self.say)
        self._rollback = Rollback(request, self.places, self.known, self._logs, self.say)
        self._stack = ExitStack()
        """Closes tunnels and connections when `run` ends."""
        self._watcher: Watcher | None = None
        """Polls the syncer. None until the syncer is first polled."""

    def say(self, name: str, what: str, output: str = "") -> None:
        """Add the message "`name` `what`" for the user, with `output` below it.

        It may quote a remote machine, so it is sanitized.
        """
        at_s = time.monotonic() - self.began_s
        self.progress.incidents.append(Incident(at_s, name, printable(what), printable(output)))

    def run(self) -> Generator[Progress, None, None]:
        """Start the parts that aren't running, and yield the progress until the run is over."""
        with self._stack:
            self._stack.callback(self.places.close)
            with self.folder.locked(), ExitStack() as remote_lock:
                self.known.note_whether_new(not self.folder.invite.exists())
                try:
                    yield from self._start(remote_lock)
                    self.request.save_experiment()
                    if self.request.continues:  # only now do the records have the new experiment
                        leave_copies(self.request, self.known, self.places, self.say)
                    self._rollback.delete_old_logs()
                except Exception:
                    yield from self._roll_back()
                    raise
            try:
                if not self.request.detaches:
                    yield from self._poll_until_next_stage()
            except EngineError:
                # A start can still fail this late: the syncer has stopped the run at its
                # beginning, and a part that we started has failed.
                if self.known.was_stopped_at_start:
                    with self.folder.locked():
                        yield from self._roll_back()
                raise

    def _set_doing(self, what: str) -> Progress:
        """Show `what` as the current step, and return the progress for the caller to yield."""
        self.progress.doing = what
        return self.progress

    # ------------------------------------------------------------ starting

    def _start(self, remote_lock: ExitStack) -> Iterator[Progress]:
        """Prepare and start the syncer and the sites, and wait until the sites train."""
        known, preparation = self.known, self._preparation
        # Each method of `preparation` is a generator that yields a description of each step.
        yield from map(self._set_doing, preparation.make_parts(remote_lock))
        self._stop_local_parts_at_exit()
        to_start = parts_to_start(known)
        syncer = known.parts[SYNCER]
        starts_syncer = syncer in to_start
        if not starts_syncer and known.has_ended:  # an unchanged run that has finished
            self.core.skip_start()
            self.was_over = True
            return
        yield from map(self._set_doing, preparation.install(to_start))
        yield from map(self._set_doing, preparation.remove_obsolete())

        yield from self._start_syncer(syncer, is_already_up=not starts_syncer)
        # The places didn't show that the run had finished, but the syncer's answer may.
        if known.has_ended and not known.continues:
            self.was_over = True
            if starts_syncer:  # otherwise it would keep running, to serve the model
                self._engine(SYNCER).stop(SYNCER)
            return

        # Only now do we know whether the run is *suspended*: unfinished, but its sites were told to
        # exit. Those sites looked as if they had finished, but have to be started again.
        if known.is_suspended:
            exited_sites = [part for part in parts_to_start(known) if part not in to_start]
            if exited_sites:
                yield from map(self._set_doing, preparation.install(exited_sites))
                to_start += exited_sites
        yield from self._start_sites([part for part in to_start if part is not syncer])
        if not known.started:  # the names of the parts that this command has started
            self.say("run", ALREADY_UP)

    def _start_syncer(self, syncer: Part, is_already_up: bool) -> Iterator[Progress]:
        """Start the syncer unless it is up, and wait until it answers."""
        yield self._set_doing("checking the syncer" if is_already_up else "starting the syncer")
        self.began_s = time.monotonic()
        self.core.notices.show_events_after(time.time())
        if not is_already_up:
            if self.request.store:
                # Record the syncer's place in the run's bucket or shared folder, so that an old
                # syncer at another place sees that it is replaced.
                documents.save(self.folder.blobs(), documents.PLACEMENT, syncer.placement.encode())
                self.core.replaced_epoch = load_history(self.folder.blobs()).status.get("epoch")
            self._restart(syncer)
        yield from self._await_syncer()

    def _start_sites(self, sites: list[Part]) -> Iterator[Progress]:
        """Start these sites, and wait until they train or are queued. The syncer must be up."""
        assert self._watcher is not None
        invite = self._watcher.invite
        yield from self._send_earlier_model(invite)
        # Tell the syncer about sites that finished while it was down.
        for action in unreported_finishes(self.known, sites):
            self._carry_out(action)
        send_site_list(self.known, self._watcher, starts_sites=bool(sites))
        # Only after `send_site_list`, because a new site may have the data of a removed site.
        revoke_removed_sites(self.known, self.folder, invite)
        sites = without_finished_sites(self.known, sites)
        # Tests that the sites reach the syncer, and adds any that need a restart for a new route.
        sites = self._preparation.routes.connect(sites)
        leave_copies(self.request, self.known, self.places, self.say)
        self._show_standbys()
        in_parallel(self._restart, sites)
        self._show_gpus(sites)
        self.core.await_sites(time.monotonic())
        yield from self._poll_until_next_stage()

    def _show_standbys(self) -> None:
        syncer_place = self.known.parts[SYNCER].table.on
        standbys = standbys_of(self.request, self.known, self.places)
        names = [
            part.name for part in standbys if self._engine(part.name).syncer_on != syncer_place
        ]
        if names and self.known.started:
            self.say(SYNCER, f"has standbys at {enumerated(names)}, which get the run's keys")

    def _show_gpus(self, sites: list[Part]) -> None:
        """Show which GPUs each site has got, at places where Atoll divides them among sites."""
        for site in sites:
            there = [part for part in self.known.parts.values() if part.table.on == site.table.on]
            neighbours = [part for part in there if part.name not in (site.name, SYNCER)]
            gpus = describe_gpus(site, neighbours)
            if gpus and self._engine(site.name).divides_gpus:
                self.say(site.name, gpus)

    def _send_earlier_model(self, invite: Invite) -> Iterator[Progress]:
        """If the run continues from an earlier model, upload that model to the syncer.

        No site may start before this is done, or the run would begin with that site's weights.
        """
        model = self.request.model_to_send
        if model is None:
            return
        from atoll.launcher.model_upload import send_model  # deferred: torch takes seconds

        share_done = read_note(model).share_done
        where = f"at {share_done:.0%} of its length" if share_done < 1 else "for its whole length"
        self.say("run", f"continues from {model.name}, {where}")
        for share_sent in send_model(model, invite):
            self.progress.last_lines[SYNCER] = f"has received {share_sent:.0%} of {model.name}"
            yield self.progress
        self.progress.last_lines.clear()
        self.folder.update(earlier_model="")

    def _restart(self, part: Part) -> None:
        """Start a part. If its place already has a part of that name, stop that first."""
        engine = self.places[part.table.on]
        with naming_errors(part.name, engine.on):
            if part.name in self.known.states:
                engine.stop(part.name)
            self.known.note_starting(part)
            engine.start(part)
        self.known.note_started(part)
        if engine.on != HERE:
            self.say(part.name, f"is starting on {engine.on}")
        if engine.loses_site_files and not part.is_syncer:
            self.say(part.name, LOSES_FILES)

    def _await_syncer(self) -> Iterator[Progress]:
        """Connect to the syncer, wait until it answers, and show the dashboard's address."""
        syncer, engine = self.known.parts[SYNCER], self._engine(SYNCER)
        self._watcher = self._stack.enter_context(
            reaching(engine, syncer, invite_at(self.folder.root))
        )
        invite = self._watcher.invite
        try:
            yield from self._poll_until_next_stage()
        except UnknownInviteError as error:  # this run's syncer would have accepted the invite
            # The invites contain the port, so only a new run can choose another.
            other_fix = ", or set another port in [service]" if self.known.is_new else ""
            raise EngineError(
                f"syncer ({engine.on}): another run's syncer answers at its port, "
                f"{syncer.port}: end that run{other_fix}"
            ) from error
        self.folder.update(has_run=True)
        self.dashboard = "" if self.known.has_ended else dashboard_address(invite)
        if self.dashboard:
            # With TLS the address contains a credential, which mustn't end up in a log.
            run = self.name if self.folder.root.parent == RUNS else self.folder.root
            how = f"`atoll watch {run} --open`" if invite.has_tls else self.dashboard
            self.say("run", f"has a dashboard: {how}")

    def _roll_back(self) -> Iterator[Progress]:
        """Undo a failed start."""
        steps = self._rollback.run(self._watcher, self._preparation.installed)
        yield from map(self._set_doing, steps)
        yield self.progress

    def _stop_local_parts_at_exit(self) -> None:
        """Make the parts on this machine stop when this command exits, unless it detaches.

        The syncer is exempt if remote sites need it.
        """
        here = self.places[HERE]
        assert isinstance(here, Here)
        if not self.request.detaches:
            here.parts_to_tie = set(self.known.parts)  # a tied part stops when this process exits
            if self.known.has_remote_parts:
                here.parts_to_tie.remove(SYNCER)
        if self.known.parts[SYNCER].table.on == HERE and self.known.has_remote_parts:
            self.say("syncer", "runs on this machine: keep this machine on until the run ends")

    # ------------------------------------------------------------ driving the core

    def _poll_until_next_stage(self) -> Iterator[Progress]:
        """Poll, and carry out the core's actions, until the core has reached its next stage.

        core.stage  called by         returns once
        syncer      `_await_syncer`   the syncer answers
        sites       `_start_sites`    each started site has taken a step, or is queued
        following   `run`             no site is running or queued any more
        """
        core = self.core
        stage = core.stage
        while True:
            for action in core.handle(self._observe()):
                self._carry_out(action)
            self._update_progress(shows_sites=stage != "syncer")
            yield self.progress
            if core.stage != stage:
                return
            time.sleep(POLL_S)

    def _update_progress(self, shows_sites: bool) -> None:
        """Copy what is known into `progress`, for the display."""
        known, progress = self.known, self.progress
        progress.status = known.status
        names = known.sites if shows_sites else ()
        progress.parts = {name: _describe_state(known.reachable_states.get(name)) for name in names}
        progress.running = sum(site.phase == "running" for site in known.sites.values())
        # A site's latest line of output is only shown while it starts.
        for name in progress.last_lines.keys() - self.core.awaited_sites.keys():
            del progress.last_lines[name]

    def _observe(self) -> Observation:
        """Poll the syncer, and then the places that the core asks for."""
        poll = self._poll_syncer()
        poll_intervals_s = {
            self._engine(name).on: self._engine(name).poll_s for name in self.known.parts
        }
        survey = PlaceSurvey(self.places, self.folder)
        survey.poll_once(self.core.places_to_poll(time.monotonic(), poll_intervals_s))
        errors = {place: str(error) for place, error in survey.unreachable.items()}
        return Observation(
            now_s=time.monotonic(),
            status=poll.status,
            why_silent=poll.why,
            states=survey.answered,
            errors=errors,
            silent_s=poll.silent_s,
        )

    def _poll_syncer(self) -> Poll:
        """Poll the syncer. If we missed the run's end, read the status that the syncer saved.

        The run may have ended while this machine was offline, or before this command.
        """
        engine = self._engine(SYNCER)
        if self._watcher is None:
            invite = invite_at(self.folder.root)
            local_log = self.folder.blobs() if engine.on == HERE else None
            self._watcher = Watcher(invite, local_log)
        # `has_ended` is also true if the syncer has exited with 0, but its last answer was from
        # before the end. A watcher that can read the syncer's files (`blobs`) then finds the final
        # status by itself.
        has_missed_end = self.known.has_ended and self.known.status.get("phase") != ENDED
        if has_missed_end and self._watcher.blobs is None:
            with suppress(EngineError):
                read_saved_status(self._watcher, engine, self._stack)
        return self._watcher.poll()

    def _carry_out(self, action: Action) -> None:
        match action:
            case Show(name, what, lines):
                self.say(name, what, lines)
            case Fail("", why):  # the whole run has failed, rather than one part
                raise EngineError(why)
            case Fail(name, why):
                raise self._logs.error_for(name, why)
            case PartAction():
                self._carry_out_for_part(action)
            case _:
                assert_never(action)

    def _carry_out_for_part(self, action: PartAction) -> None:
        """Show something from a part's log, tell the syncer about the part, or stop the part."""
        name, engine = action.name, self._engine(action.name)
        match action.verb:
            case "show_start":
                self.progress.last_lines[name] = latest_line(self._logs.tail(name, num_lines=5))
            case "show_crash":
                self._logs.show_crash(name)
            case "show_failure":
                error = self._logs.error_for(name)
                advice = (
                    "" if self.known.has_ended else f". To start it again, {self.request.repeat}"
                )
                self.say("site", f"{error}{advice}", error.output)
            case "show_results":
                lines = last_command_lines(self._logs.tail(name))
                if lines:
                    self.say(name, "has finished. Its last output was:", lines)
            case "finish":  # the site's loop has ended, but the syncer hasn't heard of it
                assert self._watcher is not None
                tell_done(
                    self._watcher.invite, name, self.known.states[name].node.finished_steps or 0
                )
            case "give_up":  # the site has failed permanently
                assert self._watcher is not None
                tell_given_up(self._watcher.invite, name)
            case "stop":
                try:
                    engine.stop(name)
                except EngineError as error:  # the run has succeeded all the same
                    self.say(name, f"isn't needed, but may be left on {engine.on}: {error}")

    def _engine(self, name: str) -> Engine:
        """The engine of the place where the part `name` runs."""
        return self.places[self.known.parts[name].table.on]


def _describe_state(state: PartState | None) -> str:
    """A word or two for a site's state. `state` is None if its place doesn't answer."""
    if state is None:
        return "no answer"
    if state.phase == "running":
        return STAGE_LABELS.get(state.node.stage, state.node.stage)
    if state.node.is_sent_home:  # the syncer has told the site to exit
        return "sent home"
    return PHASE_LABELS.get(state.phase, state.phase)
