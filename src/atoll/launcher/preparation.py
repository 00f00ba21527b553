"""Everything that `atoll up` does before it starts a *part*: the syncer or a site.

A part's *place* (`part.table.on`) is the machine or cluster where it runs, and `places[place]` is
the *engine* that accesses it. A part or place that the run has used, but that the user's command no
longer names, is *left off*.

`up.py` takes these steps in order. Each is safe to repeat.

    make_parts        poll the places, choose the syncer's, build the parts, check that they can
                      run there, rescue the run if the syncer's state is lost, and write the run's
                      keys and settings on this machine
    install           upload the working folder and Atoll, and run the setup command
    remove_obsolete   remove the parts that are no longer in the run
    routes.connect    once the syncer runs, check that each site reaches it (`site_routes.py`)

The parts are kept in `KnownRun.parts`, where the later steps read them. The *run's folder* is on
this machine, and has the run's keys and settings. The *working folder* has the user's code.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from pathlib import Path

from msgspec.structs import replace

from atoll.common.protocol.site import MARKS
from atoll.launcher.collected_errors import Announcer, CollectedErrors
from atoll.launcher.config.launch_record import PartAt
from atoll.launcher.config.run_copy import BadRecordsError, copy_in
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.known_run import KnownRun
from atoll.launcher.node.part import Part
from atoll.launcher.outputs import OutputFolder
from atoll.launcher.part_access import routes_to_syncer, with_credentials
from atoll.launcher.parts import read_secrets, with_earlier_setup
from atoll.launcher.placement import PlaceSurvey
from atoll.launcher.places import Places, naming_errors
from atoll.launcher.request import LaunchRequest
from atoll.launcher.rescue import LogLostError, rescue
from atoll.launcher.site_routes import SiteRoutes
from atoll.launcher.syncer_place import place_syncer
from atoll.launcher.working_folder import pack_working_folder
from atoll.syncer.settings import SyncerSettings

USUAL_TOKENS = ("HF_TOKEN", "WANDB_API_KEY")
S3_VARIABLES = (
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_ENDPOINT_URL",
)


class Preparation:
    """Prepares the parts of one `atoll up`, and records them and their states in `known`.

    The public methods are generators, which yield a description of each slow step for the display.
    """

    def __init__(
        self, request: LaunchRequest, places: Places, known: KnownRun, say: Announcer
    ) -> None:
        self._request = request
        self._run_name = request.file.name
        self._folder = request.folder
        self._places = places
        self._known = known
        self._say = say
        """`say(who, what)` shows the user a sentence about a part or the run."""
        self._errors = CollectedErrors(say)
        """The places' errors so far, so that the user sees them all at once. Each step raises them
        before it ends, except that `make_parts` may leave a new run's errors to `install`."""
        self._packed_folder: bytes | None = None
        """The working folder that `make_parts` has packed; None if all parts are local."""
        self._have_places_changed = False
        """Whether `make_parts` has found other places than the previous `atoll up` used."""
        self.installed: list[Part] = []
        """The parts whose files this command has begun to upload. A rollback removes them."""
        upload = partial(self._upload, packed_folder=None)
        self.routes = SiteRoutes(request, places, known, say, self._errors, upload)
        """Checks the sites' routes to the syncer, and uploads a site again if its route changes."""

    @cached_property
    def _survey(self) -> PlaceSurvey:
        """Polls the places for this run's parts, and remembers their answers and errors.

        It reads the earlier parts from the run's folder, so it is created once that is locked.
        """
        return PlaceSurvey(self._places, self._folder)

    # ------------------------------------------------------------ the parts

    def make_parts(self, lock: ExitStack) -> Iterator[str]:
        """Build the parts for the machines that the user has named, and write the run's folder.

        If the syncer's saved state (its *log*) is lost, the run needs a *rescue*: it goes on from a
        site's copy of the model, under a new ID. Raises LogLostError unless the user has agreed.
        Until `lock` closes, no `atoll up` from another machine can change the run.
        """
        request, folder, known = self._request, self._folder, self._known
        if folder.run_id in folder.record.earlier_ids:  # a rescue was interrupted
            folder.reset_for_new_id()
        request.check_folder()  # it has to be free, or hold the run that this command resumes
        yield "checking the sites"
        self._survey.poll_named_and_earlier(request.file)
        syncer_place, why_log_is_lost, why_not_first = place_syncer(self._survey, request.file)
        if syncer_place in self._survey.answered:
            lock.enter_context(self._places[syncer_place].locked())
            self._refuse_outdated_folder(syncer_place)
        settings = self._build_parts(syncer_place)
        self._check_places_and_drop_failed()
        # If only a site's place has failed, a new run goes on to install on the other machines,
        # so that the user learns about their errors too. A run that exists is left untouched.
        has_syncer_place_failed = SYNCER not in known.parts
        if has_syncer_place_failed or not known.is_new:
            self._errors.raise_if_any()
        if why_log_is_lost:
            if not request.may_lose_log:
                raise LogLostError(why_log_is_lost, known.states)
            yield f"{why_log_is_lost}: downloading a site's copy of the model"
            self._rescue_run()
            # The settings now come from the rescued model, and the sites have been stopped.
            settings = self._build_parts(syncer_place)
            self._check_places_and_drop_failed()
            self._errors.raise_if_any()
        self._announce_surprises(syncer_place)
        if why_not_first:
            self._say(SYNCER, f"goes to {syncer_place}, because {why_not_first}")
        self._write_folder_and_add_keys(settings)

    def _refuse_outdated_folder(self, syncer_place: str) -> None:
        """Raise if another laptop has changed the run between `catch_up` and taking the lock."""
        folder, copies = self._folder, self._places[syncer_place].read_run_copies()
        with suppress(BadRecordsError):  # there is none yet, or `catch_up` has reported it
            copy = copy_in(copies.get(SYNCER, b""), self._run_name)
            if copy.run_ids == folder.run_ids and copy.revision > folder.record.revision:
                raise EngineError(
                    f"another `atoll up` has just changed the run: {self._request.repeat}"
                )

    def _rescue_run(self) -> None:
        """Stop the sites, fetch the newest copy of the model, and drop the run's ID and keys."""
        # Give up the places that neither answer nor are named, or the rescue would fail on them.
        self._survey.record_gone_as_left_off(self._request.file)
        rescue(self._run_name, self._folder, partial(self._say, ""))
        self._survey.refresh_answers()  # poll again, now that the sites have been stopped

    def _build_parts(self, syncer_place: str) -> SyncerSettings:
        """Put the parts into `known`, still without keys, and return the run's settings.

        Sites whose access the user has revoked are left out.
        """
        request, known = self._request, self._known
        settings, (syncer, *sites) = request.settings_and_parts(self._places, syncer_place)
        if self._is_left_off(syncer_place):  # the run file no longer has that machine's setup
            syncer = with_earlier_setup(syncer, self._places[syncer_place])
        revoked = request.revoked_sites()
        secrets = read_secrets(request.file)
        code_digest = request.experiment.digest if request.experiment else ""
        known.put_parts([replace(syncer, secrets=secrets)])
        # A site is restarted if its `experiment` changes. `continues` (the option --continue) makes
        # it start even if the run has ended.
        known.put_parts(
            replace(site, secrets=secrets, experiment=code_digest, continues=known.continues)
            for site in sites
        )
        known.drop_parts(revoked)
        for name in revoked:
            self._say(name, f"is revoked, and left out. To take it back, add --reinvite {name}")
        return settings

    def _check_places_and_drop_failed(self) -> None:
        """Check all places. If one fails, collect its error, and take its parts out of `known`."""
        known = self._known
        places = self._used_places()
        self._survey.poll_once(places)
        failed_places = self._errors.try_all(self._check_place, places)
        known.drop_parts(
            [name for name, part in known.parts.items() if part.table.on in failed_places]
        )

    def _used_places(self) -> tuple[str, ...]:
        """The places of the run's parts, each once."""
        return tuple(dict.fromkeys(part.table.on for part in self._known.parts.values()))

    def _is_left_off(self, place: str) -> bool:
        """Whether `place` is a remote place that the run file no longer names."""
        return place not in (HERE, *self._survey.named_in(self._request.file))

    def _check_place(self, place: str) -> None:
        """Check that a place can run its parts, and record what already runs there."""
        known, survey, run = self._known, self._survey, self._run_name
        parts = [part for part in known.parts.values() if part.table.on == place]
        sites = [part for part in parts if not part.is_syncer]
        with naming_errors(_names(sites or parts), place):  # adds these names to any EngineError
            if place in survey.unreachable:
                raise survey.unreachable[place]
            known.put_parts(self._places[place].check(parts))  # the check may assign GPUs
            found = survey.answered[place]
            if any(state.is_of_other_run(self._folder.run_ids) for state in found.values()):
                raise EngineError(
                    f"a run named {run!r} is already up there, but its folder isn't "
                    f"{self._folder.root}: pass that with --dir, use another name, or end that run "
                    f"with `atoll down {run} --site {place}`"
                )
        known.note_states({part.name: found[part.name] for part in parts if part.name in found})

    def _announce_surprises(self, syncer_place: str) -> None:
        """Tell the user what they may not expect: a rewritten command, failed places, or where the
        syncer runs.
        """
        self._announce_rewritten_command()
        self._announce_withheld_tokens()
        if self._errors.errors:
            names = ", ".join(error.names for error in self._errors.errors)
            self._say(names, "can't start. The other machines are checked too, before we say why")
        previous_place_by_part = dict(self._survey.recorded)  # as of the previous `atoll up`
        previous_place = previous_place_by_part.get(SYNCER, syncer_place)
        if previous_place != syncer_place:
            self._say(SYNCER, f"moves from {previous_place} to {syncer_place}")
        elif self._is_left_off(syncer_place):
            why = "which has the run's model: keep that machine"
            self._say(SYNCER, f"stays on {syncer_place}, {why}")

    def _announce_withheld_tokens(self) -> None:
        """Point out the variables that the trainer or the bucket may need, but only find here."""
        parts = self._known.parts.values()
        remote = [part for part in parts if part.table.on != HERE and not part.is_syncer]
        is_in_s3 = self._request.file.launch.at.startswith("s3://")
        for name in (*USUAL_TOKENS, *(S3_VARIABLES if is_in_s3 else ())):
            is_missing = any(name not in {*part.secrets, *part.table.env} for part in remote)
            if os.environ.get(name) and is_missing:
                fix = f"add --secret {name}, or list it in [launch] secrets"
                self._say("run", f"doesn't pass {name} on. If the sites need it, {fix}")

    def _announce_rewritten_command(self) -> None:
        """Show a command in which placeholders, such as `{batch:8}`, have been filled in."""
        parts = self._known.parts.values()
        rewritten = [part for part in parts if MARKS in part.table.env]  # only set for such sites
        site_of_command = {part.table.command: part.name for part in rewritten}
        if site_of_command:
            command, name = next(iter(site_of_command.items()))
            do_commands_differ = len(site_of_command) > 1  # as with `{site}`. One example is enough
            self._say(name if do_commands_differ else "each site", "runs this command:", command)

    def _write_folder_and_add_keys(self, settings: SyncerSettings) -> None:
        """Write the run's folder, which creates its keys, and give the parts those keys."""
        known = self._known
        syncer = known.parts[SYNCER]
        sites = [part for part in known.parts.values() if not part.is_syncer]
        # These two steps may fail, so they come before anything is written.
        routes = routes_to_syncer(syncer, sites, self._places)
        self._packed_folder = self._pack_working_folder() if known.has_remote_parts else None

        self._request.write_folder(settings, syncer, known.has_remote_parts)
        self._record_places()
        syncer = replace(syncer, places=self._used_places())
        parts = with_credentials(syncer, sites, routes, self._places[syncer.table.on])
        # `adapt` changes nothing, except that `atoll chaos` injects its faults with it.
        known.put_parts(map(self._request.adapt, parts))
        # Sites that an earlier `atoll up` has connected to the syncer through a relay keep it.
        self.routes.restore_relay()

    def _record_places(self) -> None:
        """Save each part's place in the run's folder, for `atoll down` and the next `atoll up`."""
        previous_places = {part.place for part in self._survey.recorded}
        self._have_places_changed = set(self._used_places()) != previous_places
        parts = [PartAt(part.name, part.table.on) for part in self._known.parts.values()]
        left_off_and_unreachable = self._survey.save_parts(parts)
        for name, place in left_off_and_unreachable:
            if name != SYNCER:
                is_typed = self._survey.folder.allowlist.allows("place", place)
                silence = "doesn't answer" if is_typed else "wasn't contacted"
                what = f"is no longer in the command, and {place} {silence}"
                self._say(name, f"{what}: the run continues without it")

    def _pack_working_folder(self) -> bytes:
        """Pack the working folder, and tell the user which secret files are left out."""
        file = self._request.file  # a syncer's part may have a setup that came from its machine
        commands = " ".join(f"{each.setup} {each.command}" for each in (file.syncer, *file.sites))
        work = pack_working_folder(Path.cwd(), commands)
        for path in work.withheld:
            fix = "pass on its values with --secret, or name it in --setup"
            self._say("run", f"keeps {path} here: {fix}")
        return work.packed

    # ------------------------------------------------------------ their machines

    def install(self, parts: list[Part]) -> Iterator[str]:
        """Upload the files of `parts` to their places, and run the setup command."""
        if parts:
            yield f"copying and setting up: {_names(parts)}"
            self.installed += parts
            self._upload(parts, self._packed_folder)
        syncer = self._known.parts[SYNCER]
        if self._have_places_changed and syncer not in parts:
            # Update the list of places in the syncer's files, which `atoll down` may rely on.
            self._upload([syncer], packed_folder=None)
        self._errors.raise_if_any()

    def _upload(self, parts: list[Part], packed_folder: bytes | None) -> None:
        """Upload and set up parts, collecting the errors. Without `packed_folder`, each part keeps
        its earlier copy of the working folder.

        Parts on the same machine take turns, because two setups may install into the same folder.
        """
        by_machine: dict[str, list[Part]] = {}
        for part in parts:
            # `syncer_on` is a place's main machine, such as the login node of a Slurm cluster.
            by_machine.setdefault(self._places[part.table.on].syncer_on, []).append(part)

        def upload_to_machine(its_parts: list[Part]) -> None:
            # The syncer is last, so that an error in a shared setup command names a site.
            for part in sorted(its_parts, key=lambda part: part.is_syncer):
                with naming_errors(part.name, part.table.on):
                    self._places[part.table.on].prepare(part, packed_folder)

        # Machines may share a home directory, so the first machine installs before the others.
        machines = list(by_machine.values())
        self._errors.try_all(upload_to_machine, machines[:1])
        self._errors.try_all(upload_to_machine, machines[1:])

    def remove_obsolete(self) -> Iterator[str]:
        """Stop and remove the parts that are no longer in the run, after fetching their files.

        Places that don't answer are skipped. The next `atoll up` or `atoll down` tries them again.
        """
        first_run_id = self._folder.run_ids[0]  # unlike the current ID, a rescue doesn't change it
        output = OutputFolder(self._run_name, first_run_id, partial(self._say, ""))
        for part in self._survey.unremoved():
            if part.on in self._survey.unreachable:
                continue
            yield f"removing {part.name} from {part.on}"
            try:
                notes_on_leftovers = self._survey.remove(part, output)
            except EngineError as error:
                self._say(
                    part.name, f"can't be removed from {part.on}, and may cost money: {error}"
                )
                continue
            if self._survey.has_earlier_generation(part.on):
                self._say(part.name, f"is stopped. {notes_on_leftovers[0]}")
                continue
            has_files = (output.root / f"{part.name}.log").exists()
            where = f". Its log and its files are in {output.root}" if has_files else ""
            for sentence in (f"is removed from {part.on}{where}", *notes_on_leftovers):
                self._say(part.name, sentence)


def _names(parts: list[Part]) -> str:
    return ", ".join(part.name for part in parts)
