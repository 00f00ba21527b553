"""`atoll up`: makes the world match a run file, and follows the run. `core.py` decides.

    survey    what each place has, and where the syncer goes     `survey.py`
    check     every place answers, and has room                  nothing has changed yet
    rescue    a site's copy of the model, if the log is lost     only if the user agrees
    prepare   copy the working folder and Atoll, run the setup   nothing runs yet
    remove    the parts whose places were left off
    start     the syncer; then the sites, once they reach it     if need be, with `relay.py`

Repeating this changes nothing. If a new part fails before all sites have taken a step, everything
that this call has started is stopped again. A run that has merged nothing is then removed as well.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Generator, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar, assert_never

import msgspec

from atoll.core.reasons import ENDED
from atoll.deleting import delete_file
from atoll.launch import parts as making
from atoll.launch.advice import under_up
from atoll.launch.core import POLL_S, Action, Answers, EndRun, Fail, LaunchCore, Show, ToPart
from atoll.launch.earlier_model import note_in
from atoll.launch.engines import Engine
from atoll.launch.engines.calls import EngineError, SeveralErrors, last_line, printable
from atoll.launch.engines.cards import described_cards
from atoll.launch.engines.here import Here
from atoll.launch.outputs import OutputFolder, remove_part
from atoll.launch.parts import Places, about, at_once
from atoll.launch.reach import reaching, read_saved_status
from atoll.launch.relay import end_relay, saved_relay, set_relay, start_relay
from atoll.launch.rescue import LogLostError, rescue
from atoll.launch.site_news import SEARCHED_LINES, crash_in, latest_line, own_last_lines
from atoll.launch.survey import Survey
from atoll.launch.wanted import Wanted
from atoll.launch.work import pack_work
from atoll.node.keeper import UNREACHABLE
from atoll.node.part import Part, PartState
from atoll.protocol.invite import Invite, read_invite
from atoll.protocol.site import MARKS
from atoll.runs.progress import Incident, Progress
from atoll.runs.run_folder import RUNS, invite_at
from atoll.runs.sites import HERE, SYNCER
from atoll.runs.watcher import (
    Poll,
    RefusedHereError,
    UnknownInviteError,
    UnreachableError,
    Watcher,
    ask_to_retire,
    ask_to_revoke,
    ask_to_stop,
    page_address,
    tell_given_up,
)
from atoll.store.log import documents
from atoll.store.log.identity import delete_run
from atoll.syncer.settings import SyncerSettings

T = TypeVar("T")
ALREADY_UP = (
    "is already up, so nothing was started. If you have changed something that it should use, add "
    "--continue or --new"
)
LOSES_FILES = "loses its files when its job ends: write checkpoints to a volume or a bucket"
RELAYED = (
    "can't reach the syncer, so it connects through this machine, which has to stay on. After a "
    "reboot, {}"
)
STAGES = {"running": "", "unreachable": "cut off", "setting_up": "setting up"}
PHASES = {"waiting": "queued", "over": "finished"}
"""The user's words for what a site is doing."""


class Launch:
    """One `atoll up`. Iterate over `run`, and close that iterator in any case."""

    def __init__(self, wanted: Wanted) -> None:
        self.wanted, self.name, self.folder = wanted, wanted.file.name, wanted.folder
        self.core = LaunchCore(continues=wanted.continues, repeat=wanted.repeat)
        self.places = Places(wanted.file.name, wanted.folder)
        self.progress = Progress()
        self.began_s = time.monotonic()
        self.page = ""
        self.was_over = False
        """Whether the run had ended before this command, which therefore trains nothing."""
        self._prepared: list[Part] = []
        self._problems: list[EngineError] = []
        self._shown_errors: set[str] = set()
        self._stack = ExitStack()
        self._watcher: Watcher | None = None
        self._settings: SyncerSettings

    def say(self, name: str, what: str, output: str = "") -> None:
        """Add an incident. It may quote another machine."""
        what, at_s = under_up(what, self.wanted.repeat), time.monotonic() - self.began_s
        self.progress.incidents.append(Incident(at_s, name, printable(what), printable(output)))

    def run(self) -> Generator[Progress, None, None]:
        """Start what is missing, and yield the progress until the run is over."""
        with self._stack:
            self._stack.callback(self.places.close)
            with self.folder.locked():
                self.core.is_new = not self.folder.invite.exists()
                try:
                    yield from self._start()
                    self.wanted.save_experiment()
                except Exception:
                    yield from self._take_back()
                    raise
            try:
                if not self.wanted.detaches:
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
        core, survey = self.core, (yield from self._survey())
        places_before = {on for _, on in survey.recorded}
        work = self._pack_work() if core.has_remote_parts else None
        self._write_folder(survey)
        self._tie()
        due, syncer = core.due(), core.parts[SYNCER]
        if syncer not in due and core.has_ended:
            core.stage, self.was_over = "following", True
            return
        if due:
            yield self._doing(f"copying and setting up: {_names(due)}")
            self._prepared = due
            self._prepare_all(due, work)
        self._raise_problems()
        yield from self._remove_left_off(survey)
        if syncer not in due and {*syncer.places} != places_before:
            self._prepare(syncer, None)

        yield self._doing("starting the syncer")
        self.began_s, core.last_event_at = time.monotonic(), time.time()
        if syncer in due:
            if self.wanted.store:
                documents.save(self.folder.blobs(), documents.PLACEMENT, syncer.placement.encode())
            self._restart(syncer)
        yield from self._await_syncer()
        if core.has_ended and not core.continues:
            self.was_over = True
            if syncer in due:  # it would go on serving the model
                self._engine(SYNCER).stop(SYNCER)
            return
        yield from self._start_sites([part for part in due if part is not syncer])
        if not core.started:
            self.say("run", ALREADY_UP)

    def _survey(self) -> Generator[Progress, None, Survey]:
        """Make the parts for the machines that the user has now, and check their places."""
        wanted, folder = self.wanted, self.folder
        if folder.run_id in folder.earlier_ids:  # a move was interrupted
            folder.give_up_id()
        wanted.check_folder()
        yield self._doing("checking the sites")
        survey = Survey(self.places, folder)
        survey.ask_all(wanted.file)
        on, why_lost = survey.place_syncer(wanted.file)
        self._make_parts(survey, on)
        # For a new run, the other machines are set up even so, to find all problems at once.
        if not self.core.is_new or SYNCER not in self.core.parts:
            self._raise_problems()
        if why_lost:
            if not wanted.may_lose_log:
                raise LogLostError(why_lost, self.core.states)
            yield self._doing(f"{why_lost}: fetching a site's copy of the model")
            survey.give_up_silent(wanted.file)
            rescue(self.name, folder, partial(self.say, ""))
            survey.ask_again()
            self._make_parts(survey, on)
            self._raise_problems()
        self._say_plan(survey, on)
        return survey

    def _make_parts(self, survey: Survey, syncer_on: str) -> None:
        """Parts whose places have a problem are left out."""
        wanted, core = self.wanted, self.core
        self._settings, parts = wanted.settings_and_parts(self.places, syncer_on)
        revoked, secrets = wanted.revoked_sites(), making.secrets_of(wanted.file)
        digest = wanted.experiment.digest if wanted.experiment else ""
        for part in parts:
            of_sites = {} if part.is_syncer else {"experiment": digest, "continues": core.continues}
            core.parts[part.name] = msgspec.structs.replace(part, secrets=secrets, **of_sites)
        for name in revoked:
            del core.parts[name]
            self.say(name, f"is revoked, and left out. To take it back, add --reinvite {name}")
        places = dict.fromkeys(part.table.on for part in core.parts.values())
        survey.ask(places)
        failed = self._noting_problems(lambda on: self._check(survey, on), places)
        core.parts = {
            name: part for name, part in core.parts.items() if part.table.on not in failed
        }

    def _check(self, survey: Survey, on: str) -> None:
        """Check a place, and note what runs there."""
        parts = [part for part in self.core.parts.values() if part.table.on == on]
        with about(_names([part for part in parts if not part.is_syncer] or parts), on):
            if on in survey.silent:
                raise survey.silent[on]
            self.core.parts.update({part.name: part for part in self.places[on].check(parts)})
            found = survey.found[on]
            if any(state.is_of_other_run(self.folder.run_ids) for state in found.values()):
                raise EngineError(
                    f"a run named {self.name!r} is already up there, but its folder isn't "
                    f"{self.folder.root}: pass that with --dir, use another name, or end that run "
                    f"with `atoll down {self.name} --site {on}`"
                )
        self.core.states |= {part.name: found[part.name] for part in parts if part.name in found}

    def _noting_problems(self, function: Callable[[T], None], items: Collection[T]) -> list[T]:
        """Call a function for all items at once. Returns those for which it has failed."""

        def attempt(item: T) -> EngineError | None:
            try:
                function(item)
            except EngineError as error:
                return error
            return None

        errors = at_once(attempt, items)
        self._problems += filter(None, errors)
        return [item for item, error in zip(items, errors, strict=True) if error]

    def _raise_problems(self) -> None:
        if len(self._problems) == 1:
            raise self._problems[0]
        for error in self._problems:
            if error.output.strip().count("\n"):  # the last line is in the table
                self.say(str(error).partition(" (")[0], "has printed:", crash_in(error.output, ""))
        if self._problems:
            raise SeveralErrors(self._problems)

    def _say_plan(self, survey: Survey, on: str) -> None:
        parts, before = self.core.parts.values(), dict(survey.recorded).get(SYNCER, on)
        marked = {part.table.command: part.name for part in parts if MARKS in part.table.env}
        if marked:  # with `{site}`, they differ
            command, name = next(iter(marked.items()))
            self.say(name if len(marked) > 1 else "each site", "runs this command:", command)
        if self._problems:
            names = ", ".join(str(error).partition(" (")[0] for error in self._problems)
            self.say(names, "can't start. The other machines are checked too, before we say why")
        if before != on:
            self.say(SYNCER, f"moves from {before} to {on}")
        elif on not in (HERE, *survey.named_in(self.wanted.file)):
            self.say(SYNCER, f"stays on {on}, which has the run's model: keep that machine")

    def _write_folder(self, survey: Survey) -> None:
        """Bring the run's folder up to date, and give the parts their keys."""
        core, parts = self.core, list(self.core.parts.values())
        ways = making.ways_of(parts, self.places)
        self.wanted.write_folder(self._settings, parts[0], core.has_remote_parts)
        for name, on in survey.record([(part.name, part.table.on) for part in parts]):
            if name != SYNCER:
                self.say(name, f"is left off, and {on} doesn't answer: the run goes on without it")
        places = tuple(dict.fromkeys(on for _, on in survey.recorded))
        parts[0] = msgspec.structs.replace(parts[0], places=places)
        parts = making.with_keys(parts, ways, self._engine(SYNCER))
        core.parts = {part.name: self.wanted.adapt(part) for part in parts}
        relay = saved_relay(self.folder)
        if relay is not None:
            self._relay(
                [on for on in relay.places if on in places and relay.syncer_on == places[0]]
            )

    def _relay(self, places: list[str]) -> None:
        """Have the sites at these places reach the syncer through this machine."""
        if not places:
            end_relay(self.folder)
            return
        port = set_relay(self.folder, self.core.parts[SYNCER], places, self.places).port
        for name, part in self.core.parts.items():
            if part.table.on in places and not (part.is_syncer or part.is_relayed):
                self.core.parts[name] = making.relayed(part, port)
                self.say(name, RELAYED.format(self.wanted.repeat))

    def _connect(self, sites: list[Part]) -> list[Part]:
        """See to it that these sites and the missing ones reach the syncer. Returns all that have
        to be started now.
        """
        core, syncer, due = self.core, self.core.parts[SYNCER], {part.name for part in sites}
        in_doubt = {*due, *core.status.get("missing", ())}
        start_relay(self.folder)
        failed = self._noting_problems(
            self._probe, [name for name in core.sites if name in in_doubt]
        )
        can_relay = syncer.table.on == HERE or self._engine(SYNCER).takes_tunnels
        may_help = all(UNREACHABLE in str(error) for error in self._problems)
        if failed and can_relay and may_help and not (syncer.has_store or syncer.table.address):
            self._problems.clear()
            before = [name for name, part in core.parts.items() if part.is_relayed]
            self._relay(sorted({self._engine(name).on for name in (*before, *failed)}))
            start_relay(self.folder)
            changed = [
                part for part in core.parts.values() if part.is_relayed and part.name not in before
            ]
            self._prepare_all(changed, None)
            self._noting_problems(self._probe, failed)
            due |= {part.name for part in changed}
        self._raise_problems()
        return [part for part in core.parts.values() if part.name in due]

    def _start_sites(self, sites: list[Part]) -> Iterator[Progress]:
        assert self._watcher is not None
        invite = self._watcher.invite
        yield from self._send_earlier_model(invite)
        self._forget_old_sites(invite)
        if self.core.status.get("is_abandoned"):
            for part in sites:  # or the syncer may stop while they start
                with suppress(RefusedHereError):  # this one hadn't given up
                    ask_to_retire(invite, part.name)
        sites = self._connect(sites)
        at_once(self._restart, sites)
        self._show_cards(sites)
        self.core.await_sites(time.monotonic())
        yield from self._follow()

    def _show_cards(self, sites: list[Part]) -> None:
        for site in sites:
            there = [part for part in self.core.parts.values() if part.table.on == site.table.on]
            neighbours = [part for part in there if part.name not in (site.name, SYNCER)]
            cards = described_cards(site, neighbours)
            if cards and self._engine(site.name).divides_cards:
                self.say(site.name, cards)

    def _send_earlier_model(self, invite: Invite) -> Iterator[Progress]:
        """No site may start before this is done, or the run would begin with that site's model."""
        model = self.wanted.model_to_send
        if model is None:
            return
        from atoll.launch.sent_model import send_model  # deferred: torch takes seconds

        done = note_in(model).share_done
        where = f"at {done:.0%} of its length" if done < 1 else "for its whole length"
        self.say("run", f"goes on from {model.name}, {where}")
        for share in send_model(model, invite):
            self.progress.last_lines[SYNCER] = f"has received {share:.0%} of {model.name}"
            yield self.progress
        self.progress.last_lines.clear()
        delete_file(self.folder.earlier_model)

    def _pack_work(self) -> bytes:
        tables = [part.table for part in self.core.parts.values()]
        work = pack_work(Path.cwd(), " ".join(f"{table.setup} {table.command}" for table in tables))
        for path in work.withheld:
            self.say(
                "run", f"keeps {path} here: pass on its values with --secret, or name it in --setup"
            )
        return work.packed

    def _remove_left_off(self, survey: Survey) -> Iterator[Progress]:
        """Those that don't answer are tried again by the next `up`, and by `down`."""
        output = OutputFolder(self.name, self.folder.run_ids[0], partial(self.say, ""))
        for part in survey.unremoved():
            if part.on in survey.silent:
                continue
            yield self._doing(f"removing {part.name} from {part.on}")
            try:
                sentences = survey.remove(part, output)
            except EngineError as error:
                self.say(part.name, f"can't be removed from {part.on}, and may cost money: {error}")
                continue
            has_files = (output.root / f"{part.name}.log").exists()
            where = f". Its log and its files are in {output.root}" if has_files else ""
            for sentence in (f"is removed from {part.on}{where}", *sentences):
                self.say(part.name, sentence)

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

    def _prepare_all(self, parts: list[Part], work: bytes | None) -> None:
        """In turn at each machine, because two setups may install into one folder."""
        by_machine: dict[str, list[Part]] = {}
        for part in parts:
            by_machine.setdefault(self.places[part.table.on].syncer_on, []).append(part)

        def prepare(there: list[Part]) -> None:
            for part in sorted(there, key=lambda part: part.is_syncer):  # an error names a site
                self._prepare(part, work)

        # Machines may also share a home folder, so the first one is alone.
        machines = list(by_machine.values())
        self._noting_problems(prepare, machines[:1])
        self._noting_problems(prepare, machines[1:])

    def _prepare(self, part: Part, work: bytes | None) -> None:
        with about(part.name, part.table.on):
            self.places[part.table.on].prepare(part, work)

    def _probe(self, name: str) -> None:
        with about(name, self._engine(name).on):
            self._engine(name).probe(self.core.parts[name])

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
        self.page = "" if self.core.has_ended else page_address(invite)
        if self.page:
            # With TLS the address contains a pass, which mustn't end up in a log.
            run = self.name if self.folder.root.parent == RUNS else self.folder.root
            how = f"with `atoll watch {run} --open`" if invite.has_tls else f"at {self.page}"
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
        done = at_once(lambda part: attempt(stop, part), sites)
        poll = self._watcher.poll() if sites and self._watcher else None
        has_merged = poll is not None and (not poll.answers or poll.status.get("merged", 0) > 0)
        done += [attempt(stop, part) for part in started if part.is_syncer]
        # Otherwise the next `up` would begin with an untrained model.
        goes_on = self.wanted.earlier_model is not None or bool(self.folder.earlier_ids)
        has_model = goes_on or (has_merged and not self.core.was_stopped)
        if self.core.is_new and self.folder.invite.exists():
            if not has_model and all(done):
                done = [attempt(self._remove, part) for part in self._prepared]
            if has_model or not all(done):
                self.say(
                    "run",
                    f"is stopped: {self.wanted.repeat}, or `atoll down {self.name}`",
                )
            else:
                end_relay(self.folder)
                if self.wanted.store:
                    delete_run(self.wanted.store, self.folder.run_id)
                self.folder.delete()
        yield self.progress

    def _tie(self) -> None:
        """Sites here end with this command. So does the syncer, unless other sites need it."""
        here = self.places[HERE]
        assert isinstance(here, Here)
        if not self.wanted.detaches:
            here.to_tie = set(self.core.parts)
            if self.core.has_remote_parts:
                here.to_tie.remove(SYNCER)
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
            progress.parts = {name: _doing_of(core.answering.get(name)) for name in core.sites}
            progress.running = sum(site.phase == "running" for site in core.sites.values())
            for name in progress.last_lines.keys() - core.starting.keys():
                del progress.last_lines[name]
            yield progress
            if core.stage != stage:
                return
            time.sleep(POLL_S)

    def _look(self) -> Answers:
        poll = self._poll()
        pauses_s = {self._engine(name).on: self._engine(name).poll_s for name in self.core.parts}
        survey = Survey(self.places, self.folder)
        survey.ask(self.core.places_to_ask(time.monotonic(), pauses_s))
        errors = {on: str(error) for on, error in survey.silent.items()}
        return Answers(time.monotonic(), poll.status, poll.why, survey.found, errors, poll.silent_s)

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
            case ToPart():
                self._carry_out_at_part(action)
            case EndRun():
                assert self._watcher is not None
                with suppress(UnreachableError):
                    ask_to_stop(self._watcher.invite)
            case _:
                assert_never(action)

    def _carry_out_at_part(self, action: ToPart) -> None:
        name, engine = action.name, self._engine(action.name)
        match action.verb:
            case "show_start":
                self.progress.last_lines[name] = latest_line(self._log_of(name, 5))
            case "show_crash":
                self._show_crash(name)
            case "show_failure":
                error = self._failure(name)
                advice = "" if self.core.has_ended else f". To start it again, {self.wanted.repeat}"
                self.say("site", f"{error}{advice}", error.output)
            case "show_results":
                lines = own_last_lines(self._log_of(name))
                if lines:
                    self.say(name, "has finished with these lines:", lines)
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
        output = crash_in(self._log_of(name), why)
        error = output.rpartition("\n")[2]
        is_known = error in self._shown_errors  # another site has shown the whole traceback
        self._shown_errors.add(error)
        self.say(name, f"has crashed, and is started again: {why}", error if is_known else output)

    def _failure(self, name: str, why: str = "") -> EngineError:
        state, log = self.core.state_of(name), self._log_of(name)
        if state.is_active:
            why = why or state.node.why
        else:  # its script has printed the reason
            ours = [line for line in log.splitlines() if "atoll: " in line]
            why = state.why or last_line(ours[-1] if ours else log) or "it has stopped"
        text = f"{name} ({self._engine(name).on}): {under_up(why, self.wanted.repeat)}"
        return EngineError(text, crash_in(log, why))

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
    return PHASES.get(state.phase, state.phase)


def _names(parts: list[Part]) -> str:
    return ", ".join(part.name for part in parts)
