"""`atoll up`: makes the world match a run file, and follows the run. `core.py` decides.

    prepare   check the places, copy, and run the setup (`preparation.py`)
    start     the syncer; then the sites, once they are known to reach it
    follow    until no site is left

Repeating this changes nothing. If a new part fails before all sites have taken a step, everything
that this call has started is stopped again. A run that has merged nothing is then removed as well,
apart from its logs.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, suppress
from typing import assert_never

from atoll.common.protocol.invite import Invite, read_invite
from atoll.common.store.disk import write_whole
from atoll.common.store.log import documents
from atoll.common.store.log.identity import delete_run
from atoll.common.watcher import (
    Poll,
    RefusedHereError,
    UnknownInviteError,
    Watcher,
    ask_to_retire,
    ask_to_revoke,
    dashboard_address,
    tell_done,
    tell_given_up,
    tell_sites,
)
from atoll.core.events import Listed
from atoll.core.reasons import ENDED
from atoll.deleting import delete_file, delete_if_empty
from atoll.launcher.config.run_folder import RUNS, invite_at
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.core import (
    ANSWER_S,
    POLL_S,
    Action,
    Fail,
    LaunchCore,
    Observation,
    PartAction,
    Show,
)
from atoll.launcher.earlier_model import read_note
from atoll.launcher.engines import Engine
from atoll.launcher.engines.calls import EngineError, last_line, printable
from atoll.launcher.engines.gpus import describe_gpus
from atoll.launcher.engines.here import Here
from atoll.launcher.log_excerpts import (
    SEARCHED_LINES,
    crash_excerpt,
    last_command_lines,
    latest_line,
)
from atoll.launcher.node.part import Part, PartState
from atoll.launcher.outputs import LOG_LINES, remove_part
from atoll.launcher.parts import Places, about, in_parallel
from atoll.launcher.placement import PlaceSurvey
from atoll.launcher.preparation import Preparation
from atoll.launcher.progress import Incident, Progress
from atoll.launcher.relay import end_relay
from atoll.launcher.request import LaunchRequest
from atoll.launcher.syncer_access import reaching, read_saved_status
from atoll.learner.unedited.guess.command import data_source

ALREADY_UP = (
    "is already up, so nothing was started. If you have changed something that it should use, add "
    "--continue or --new"
)
LOGS = RUNS.with_name("logs")
LOSES_FILES = "loses its files when its job ends: write checkpoints to a volume or a bucket"
STAGES = {"running": "", "unreachable": "cut off", "setting_up": "setting up"}
PHASES = {"waiting": "queued", "over": "finished"}
"""The user's words for what a site is doing."""


class Launch:
    """One `atoll up`. Iterate over `run`, and close that iterator in any case."""

    def __init__(self, request: LaunchRequest) -> None:
        self.request, self.name, self.folder = request, request.file.name, request.folder
        self.core = LaunchCore(continues=request.continues, repeat=request.repeat)
        self.places = Places(request.file.name, request.folder)
        self.progress = Progress()
        self.began_s = time.monotonic()
        self.dashboard = ""
        self.was_over = False
        """Whether the run had ended before this command, which therefore trains nothing."""
        self._preparation = Preparation(request, self.places, self.core, self.say)
        self._shown_errors: set[str] = set()
        self._stack = ExitStack()
        self._watcher: Watcher | None = None

    def say(self, name: str, what: str, output: str = "") -> None:
        """Add an incident. It may quote another machine."""
        at_s = time.monotonic() - self.began_s
        self.progress.incidents.append(Incident(at_s, name, printable(what), printable(output)))

    def run(self) -> Generator[Progress, None, None]:
        """Start what is missing, and yield the progress until the run is over."""
        with self._stack:
            self._stack.callback(self.places.close)
            with self.folder.locked():
                self.core.is_new = not self.folder.invite.exists()
                try:
                    yield from self._start()
                    self.request.save_experiment()
                    self._delete_old_logs()
                except Exception:
                    yield from self._take_back()
                    raise
            try:
                if not self.request.detaches:
                    yield from self._follow()
            except EngineError:
                if self.core.was_stopped:
                    with self.folder.locked():
                        yield from self._take_back()
                raise

    def _doing(self, what: str) -> Progress:
        self.progress.doing = what
        return self.progress

    # ------------------------------------------------------------ starting

    def _start(self) -> Iterator[Progress]:
        core, preparation = self.core, self._preparation
        yield from map(self._doing, preparation.make_parts())
        preparation.write_folder()
        self._tie()
        due, syncer = core.due(), core.parts[SYNCER]
        if syncer not in due and core.has_ended:
            core.stage, self.was_over = "following", True
            return
        yield from map(self._doing, preparation.prepare(due))
        yield from map(self._doing, preparation.remove_left_off())

        yield self._doing("starting the syncer")
        self.began_s, core.last_event_at = time.monotonic(), time.time()
        if syncer in due:
            if self.request.store:
                documents.save(self.folder.blobs(), documents.PLACEMENT, syncer.placement.encode())
            self._restart(syncer)
        yield from self._await_syncer()
        if core.has_ended and not core.continues:
            self.was_over = True
            if syncer in due:  # it would go on serving the model
                self._engine(SYNCER).stop(SYNCER)
            return
        # Only now do we know whether the run is suspended, and needs the sites that have finished.
        if core.is_suspended and (finished := [part for part in core.due() if part not in due]):
            yield from map(self._doing, preparation.prepare(finished))
            due += finished
        yield from self._start_sites([part for part in due if part is not syncer])
        if not core.started:
            self.say("run", ALREADY_UP)

    def _start_sites(self, sites: list[Part]) -> Iterator[Progress]:
        assert self._watcher is not None
        invite = self._watcher.invite
        yield from self._send_earlier_model(invite)
        for action in self.core.unreported_finishes(sites):
            self._carry_out(action)
        self._list_sites(self._watcher, are_new=bool(sites))
        self._forget_old_sites(invite)  # only now, because a new site may bring an old one's data
        sites = self._preparation.connect(self.core.needed(sites))
        in_parallel(self._restart, sites)
        self._show_gpus(sites)
        self.core.await_sites(time.monotonic())
        yield from self._follow()

    def _list_sites(self, watcher: Watcher, are_new: bool) -> None:
        """Tell the run which sites it has now. A suspended run must go on before they start."""
        core = self.core
        commands = [shlex.split(core.parts[name].table.command) for name in core.sites]
        has_own_data = len({data_source(words[1:]) for words in commands}) > 1
        if are_new or core.is_suspended or [*core.sites] != core.status.get("listed"):
            tell_sites(watcher.invite, Listed((*core.sites,), has_own_data, core.continues))
            core.status = watcher.poll().status
        until_s = time.monotonic() + ANSWER_S
        was_over = core.continues and core.status.get("outcome") == "incomplete"
        while (core.is_suspended or (was_over and core.has_ended)) and time.monotonic() < until_s:
            time.sleep(POLL_S)
            core.status = watcher.poll().status

    def _show_gpus(self, sites: list[Part]) -> None:
        for site in sites:
            there = [part for part in self.core.parts.values() if part.table.on == site.table.on]
            neighbours = [part for part in there if part.name not in (site.name, SYNCER)]
            gpus = describe_gpus(site, neighbours)
            if gpus and self._engine(site.name).divides_gpus:
                self.say(site.name, gpus)

    def _send_earlier_model(self, invite: Invite) -> Iterator[Progress]:
        """No site may start before this is done, or the run would begin with that site's model."""
        model = self.request.model_to_send
        if model is None:
            return
        from atoll.launcher.model_upload import send_model  # deferred: torch takes seconds

        done = read_note(model).share_done
        where = f"at {done:.0%} of its length" if done < 1 else "for its whole length"
        self.say("run", f"goes on from {model.name}, {where}")
        for share in send_model(model, invite):
            self.progress.last_lines[SYNCER] = f"has received {share:.0%} of {model.name}"
            yield self.progress
        self.progress.last_lines.clear()
        delete_file(self.folder.earlier_model)

    def _remove(self, name: str, on: str) -> None:
        for sentence in remove_part(self.places[on], name):
            self.say(name, sentence)

    def _forget_old_sites(self, invite: Invite) -> None:
        """Cancel the invites of removed sites, and tell the run that they won't come back."""
        for path in self.folder.own_invite("*").parents[1].glob("*/run.invite"):
            name = path.parent.name
            if name not in self.core.parts:
                with suppress(RefusedHereError):  # it may never have joined
                    ask_to_revoke(invite, name, read_invite(path).pass_.issued_ms)
                with suppress(RefusedHereError):
                    ask_to_retire(invite, name)
                delete_file(path)

    def _restart(self, part: Part) -> None:
        engine = self.places[part.table.on]
        with about(part.name, engine.on):
            if part.name in self.core.states:
                engine.stop(part.name)
            self.core.started.append(part.name)
            engine.start(part)
        self.core.states[part.name] = PartState("running", part.stamp)
        if engine.on != HERE:
            self.say(part.name, f"is starting on {engine.on}")
        if engine.loses_files and not part.is_syncer:
            self.say(part.name, LOSES_FILES)

    def _await_syncer(self) -> Iterator[Progress]:
        syncer, engine = self.core.parts[SYNCER], self._engine(SYNCER)
        self._watcher = self._stack.enter_context(
            reaching(engine, syncer, invite_at(self.folder.root))
        )
        invite = self._watcher.invite
        try:
            yield from self._follow()
        except UnknownInviteError as error:  # our own syncer would accept the run's secret
            # The invites contain the port, so only a new run can choose another.
            other_fix = ", or set another port in [service]" if self.core.is_new else ""
            raise EngineError(
                f"syncer ({engine.on}): another run's syncer answers at its port, "
                f"{syncer.port}: end that run{other_fix}"
            ) from error
        self.folder.has_run.touch()
        self.dashboard = "" if self.core.has_ended else dashboard_address(invite)
        if self.dashboard:
            # With TLS the address contains a pass, which mustn't end up in a log.
            run = self.name if self.folder.root.parent == RUNS else self.folder.root
            how = f"with `atoll watch {run} --open`" if invite.has_tls else f"at {self.dashboard}"
            self.say("run", f"can be viewed {how}")

    def _take_back(self) -> Iterator[Progress]:
        """Stop what this call has started. Remove a new run too, if it has hardly begun."""
        started = [self.core.parts[name] for name in self.core.started]
        if started:
            yield self._doing("stopping what was started")

        def stop(name: str, on: str) -> None:
            self.places[on].stop(name)

        def attempt(action: Callable[[str, str], None], part: Part) -> bool:
            try:
                action(part.name, part.table.on)
            except EngineError as error:
                self.say(part.name, f"may be left on {part.table.on}: {error}")
                return False
            return True

        sites = [part for part in started if not part.is_syncer]
        done = in_parallel(lambda part: attempt(stop, part), sites)
        poll = self._watcher.poll() if sites and self._watcher else None
        has_merged = poll is not None and (not poll.answers or poll.status.get("merged", 0) > 0)
        done += [attempt(stop, part) for part in started if part.is_syncer]
        # Otherwise the next `up` would begin with an untrained model.
        goes_on = self.request.earlier_model is not None or bool(self.folder.earlier_ids)
        has_model = goes_on or (has_merged and not self.core.was_stopped)
        if self.core.is_new and self.folder.invite.exists():
            if not has_model and all(done):
                self._keep_logs(started)
                done = [attempt(self._remove, part) for part in self._preparation.prepared]
            if has_model or not all(done):
                self.say(
                    "run",
                    f"is stopped: {self.request.repeat}, or `atoll down {self.name}`",
                )
            else:
                end_relay(self.folder)
                if self.request.store:
                    delete_run(self.request.store, self.folder.run_id)
                self.folder.delete()
        yield self.progress

    def _keep_logs(self, parts: list[Part]) -> None:
        """The run is about to be removed, and its logs may be all that says why it has failed."""
        folder = LOGS / self.name
        logs = {part.name: self._log_of(part.name, LOG_LINES) for part in parts}
        if not any(logs.values()):
            return
        with suppress(OSError):
            folder.mkdir(parents=True, exist_ok=True)
            write_whole(folder / ".gitignore", "*\n")
            for name, text in logs.items():
                write_whole(folder / f"{name}.log", text)
            self.say("run", f"is removed, because it has hardly begun. Its logs are in {folder}")

    def _delete_old_logs(self) -> None:
        """This start replaces an earlier one that was stopped."""
        folder = LOGS / self.name
        for name in (".gitignore", *(f"{part}.log" for part in self.core.parts)):
            delete_file(folder / name)
        delete_if_empty(folder, LOGS)

    def _tie(self) -> None:
        """Sites here end with this command. So does the syncer, unless other sites need it."""
        here = self.places[HERE]
        assert isinstance(here, Here)
        if not self.request.detaches:
            here.parts_to_tie = set(self.core.parts)
            if self.core.has_remote_parts:
                here.parts_to_tie.remove(SYNCER)
        if self.core.parts[SYNCER].table.on == HERE and self.core.has_remote_parts:
            self.say("syncer", "runs on this machine: the run only goes on while this stays on")

    # ------------------------------------------------------------ driving the core

    def _follow(self) -> Iterator[Progress]:
        """Look, and do what the core says, until it has reached its next stage."""
        core, progress, stage = self.core, self.progress, self.core.stage
        while True:
            for action in core.handle(self._look()):
                self._carry_out(action)
            progress.status = core.status
            started = () if stage == "syncer" else core.sites
            progress.parts = {name: _doing_of(core.answering.get(name)) for name in started}
            progress.running = sum(site.phase == "running" for site in core.sites.values())
            for name in progress.last_lines.keys() - core.starting.keys():
                del progress.last_lines[name]
            yield progress
            if core.stage != stage:
                return
            time.sleep(POLL_S)

    def _look(self) -> Observation:
        poll = self._poll()
        pauses_s = {self._engine(name).on: self._engine(name).poll_s for name in self.core.parts}
        survey = PlaceSurvey(self.places, self.folder)
        survey.ask(self.core.places_to_ask(time.monotonic(), pauses_s))
        errors = {on: str(error) for on, error in survey.silent.items()}
        return Observation(
            time.monotonic(), poll.status, poll.why, survey.found, errors, poll.silent_s
        )

    def _poll(self) -> Poll:
        """The run may have ended while this machine was offline, or before this command."""
        engine = self._engine(SYNCER)
        if self._watcher is None:
            invite, is_here = invite_at(self.folder.root), engine.on == HERE
            self._watcher = Watcher(invite, self.folder.blobs() if is_here else None)
        has_missed_end = self.core.has_ended and self.core.status.get("phase") != ENDED
        if has_missed_end and self._watcher.blobs is None:
            with suppress(EngineError):
                read_saved_status(self._watcher, engine, self._stack)
        return self._watcher.poll()

    def _carry_out(self, action: Action) -> None:
        match action:
            case Show(name, what, lines):
                self.say(name, what, lines)
            case Fail("", why):
                raise EngineError(why)
            case Fail(name, why):
                raise self._failure(name, why)
            case PartAction():
                self._carry_out_at_part(action)
            case _:
                assert_never(action)

    def _carry_out_at_part(self, action: PartAction) -> None:
        name, engine = action.name, self._engine(action.name)
        match action.verb:
            case "show_start":
                self.progress.last_lines[name] = latest_line(self._log_of(name, 5))
            case "show_crash":
                self._show_crash(name)
            case "show_failure":
                error = self._failure(name)
                advice = (
                    "" if self.core.has_ended else f". To start it again, {self.request.repeat}"
                )
                self.say("site", f"{error}{advice}", error.output)
            case "show_results":
                lines = last_command_lines(self._log_of(name))
                if lines:
                    self.say(name, "has finished with these lines:", lines)
            case "finish":
                assert self._watcher is not None
                tell_done(
                    self._watcher.invite, name, self.core.states[name].node.finished_steps or 0
                )
            case "give_up":
                assert self._watcher is not None
                tell_given_up(self._watcher.invite, name)
            case "stop":
                try:
                    engine.stop(name)
                except EngineError as error:  # the run has succeeded all the same
                    self.say(name, f"isn't needed, but may be left on {engine.on}: {error}")

    def _show_crash(self, name: str) -> None:
        why = self.core.states[name].node.why
        output = crash_excerpt(self._log_of(name), why)
        error = output.rpartition("\n")[2]
        is_known = error in self._shown_errors  # another site has shown the whole traceback
        self._shown_errors.add(error)
        self.say(name, f"has crashed, and is started again: {why}", error if is_known else output)

    def _failure(self, name: str, why: str = "") -> EngineError:
        state, who = self.core.state_of(name), f"{name} ({self._engine(name).on})"
        if not why and (text := self.core.explain_once(state.node.encoded_problem, name)):
            return EngineError(f"{who}: {text}")  # its log would only repeat the problem
        log = self._log_of(name)
        if state.is_active:
            why = why or state.node.why
        else:  # its script has printed the reason
            ours = [line for line in log.splitlines() if "atoll: " in line]
            why = state.why or last_line(ours[-1] if ours else log) or "it has stopped"
        return EngineError(f"{who}: {why}", crash_excerpt(log, why))

    def _log_of(self, name: str, num_lines: int = SEARCHED_LINES) -> str:
        with suppress(EngineError):
            return self._engine(name).logs(name, num_lines)
        return ""

    def _engine(self, name: str) -> Engine:
        return self.places[self.core.parts[name].table.on]


def _doing_of(state: PartState | None) -> str:
    if state is None:
        return "no answer"
    if state.phase == "running":
        return STAGES.get(state.node.stage, state.node.stage)
    if state.node.is_sent_home:
        return "sent home"
    return PHASES.get(state.phase, state.phase)
