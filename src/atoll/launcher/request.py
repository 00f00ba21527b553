"""`LaunchRequest`: what the user has asked `atoll up` to do, as a run file and options.

`cli/up.py` builds the request, and `Launch` (`up.py`) carries it out. The methods here need no
remote machine. They derive the run's settings and its *parts* (the syncer and the sites) from the
request, and check and write the run's folder on the user's machine, which holds its keys and
settings (`config/run_folder.py`).

A *place* (`on` in the run file) is a machine or cluster, such as "ssh://me@box". An *invite* has
the syncer's address and credentials. The folder gets one when its run is created, so a folder with
an invite holds an existing run. The run's *log* is the syncer's state, including the model.

A new run may continue from an *earlier model*, which was fetched from another run. The *note*
beside that model says how far the other run got (`earlier_model.py`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from pathlib import Path

from atoll.common.protocol.addresses import Address, parse_address
from atoll.common.protocol.invite import Invite, read_invite
from atoll.common.protocol.tls import make_certificate, write_credentials
from atoll.common.store.disk import write_whole
from atoll.common.store.places import is_bucket
from atoll.common.syncer_client import has_syncer
from atoll.core.settings import SettingsError, StartSetting
from atoll.deleting import delete_file
from atoll.launcher.config.allowlist import Allowlist
from atoll.launcher.config.launch_record import Experiment
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.new_folder import refuse_taken
from atoll.launcher.config.ports import LOOPBACK, free_port
from atoll.launcher.config.resume import resume_run
from atoll.launcher.config.run_file import read_run_file
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SYNCER, SitesFile, SiteTable
from atoll.launcher.earlier_model import read_note
from atoll.launcher.engines import USE_BUCKET
from atoll.launcher.health import REPEAT
from atoll.launcher.node.part import Part
from atoll.launcher.parts import bare_parts, prices_of, syncer_candidates, syncer_table
from atoll.launcher.places import Places
from atoll.syncer.settings import SyncerSettings


@dataclass(frozen=True)
class LaunchRequest:
    """A run file, the run's folder, and the options of one `atoll up` command."""

    file: SitesFile
    """The parsed run file: the tables [launch], [syncer] and [[site]], and the run's settings."""
    folder: RunFolder
    """The run's folder on this machine, which may not exist yet."""
    text: str = ""
    """The run file's text, of which a copy is kept in the run's folder."""
    detaches: bool = False
    """Whether to return once the sites train, and leave them running, even on this machine."""
    adapt: Callable[[Part], Part] = lambda part: part
    """Changes each part before it is started. `atoll chaos` uses this to inject faults."""
    experiment: Experiment | None = None
    """The fingerprint of the commands, code and configs. Sites with other files are restarted."""
    continues: bool = False
    """Whether to continue an existing run with a changed experiment, even if it has ended."""
    earlier_model: Path | None = None
    """For a new run: the folder of the fetched model that it continues from."""
    may_lose_log: bool = False
    """Whether to continue from a site's copy of the model if the syncer's state is lost."""
    reinvited: Collection[str] = ()
    """Revoked sites that the user wants back."""
    repeat: str = REPEAT
    """The phrase that tells the user how to run `up` again without restarting the sites."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "folder", self.folder.with_typed(Allowlist.of_file(self.file)))

    @property
    def store(self) -> str:
        """The run's location in a bucket or shared folder; empty if it is on the syncer's disk."""
        return self.file.store

    @property
    def model_to_send(self) -> Path | None:
        """The earlier model that still has to be uploaded to the syncer, if any."""
        # An earlier `up` may have recorded the model's path, and failed before the upload.
        recorded = self.folder.record.earlier_model
        return self.earlier_model or (Path(recorded) if recorded else None)

    @property
    def _has_saved_settings(self) -> bool:
        """Whether the folder records the settings that an existing run has been using."""
        return self.folder.resolved.exists()

    def render(self) -> str:
        """The scripts or job descriptions that would be submitted. This contacts no machine."""
        places = Places(self.file.name, self.folder)
        _, parts = self.settings_and_parts(places, self._likely_syncer_place(places))
        return "\n".join(
            f"# ======== {part.name} on {part.table.on}\n{places[part.table.on].render(part)}"
            for part in parts
        )

    def _likely_syncer_place(self, places: Places) -> str:
        """The user's choice, or else where the syncer has run before, or else beside a site."""
        best_site = syncer_candidates(self.file, places)[0]
        beside_best_site = places[best_site.on].syncer_on
        if self.file.syncer.on:
            return self.file.syncer.on
        return dict(self.folder.record.parts).get(SYNCER, beside_best_site)

    def settings_and_parts(
        self, places: Places, syncer_place: str
    ) -> tuple[SyncerSettings, list[Part]]:
        """The run's settings, and its parts without keys, for a syncer at the place `syncer_place`.

        Raises SettingsError if the run file can't work at its places.
        """
        syncer, settings = self._syncer_and_settings(places, syncer_place)
        if settings.service.ray and not self.store:
            raise SettingsError(f"mergers on Ray need a store: {USE_BUCKET}")
        if self.store and not is_bucket(self.store):  # a shared folder, which all parts must mount
            for table in (syncer, *self.file.sites):
                if not places[table.on].sees_folders:
                    who = f"{table.name} ({table.on})"
                    raise SettingsError(f"{who} can't see a folder: {USE_BUCKET}")
        return settings, bare_parts(self.file, syncer, settings, places)

    def _syncer_and_settings(
        self, places: Places, syncer_place: str
    ) -> tuple[SiteTable, SyncerSettings]:
        """The completed [syncer] table, and the run file's settings with what Atoll adds."""
        file, folder = self.file, self.folder
        saved = read_run_file(folder.resolved) if self._has_saved_settings else None
        syncer = syncer_table(file, places, syncer_place)
        default_port = parse_address(syncer.address).port if syncer.address else free_port()
        # An existing run keeps its expected number of sites. With 0, the file's sites count.
        num_expected_sites = saved.protocol.M if saved else 0
        settings = file.syncer_settings(num_expected_sites, **prices_of(file, places))
        # It also keeps its port, which is in its invites.
        port = (saved or settings).service.port or default_port
        if self.store:
            port = 0  # the sites only talk to the store
        settings = settings.with_table("service", host=LOOPBACK, port=port)
        return syncer, self._with_earlier_progress(settings, saved)

    def _with_earlier_progress(
        self, settings: SyncerSettings, saved: SyncerSettings | None
    ) -> SyncerSettings:
        """Add the settings that a run takes over from the run that it continues, if any.

        They aren't in the run file. They come from the earlier model's note or, once that model has
        been uploaded, from the run's `saved` settings. They are: the share of the run that is done
        (0 to 1), whether to merge as a new model or a fine-tune, and the kind of training with
        which the run began (`core/scaling.py`).
        """
        start: StartSetting
        if (model := self.model_to_send) is not None:
            note = read_note(model)
            # "auto" would take the trained weights for a pretrained model, and merge a run that
            # began with a new model as a fine-tune from now on, which learns more slowly.
            start = "new" if note.merges_as_new else "auto"
            share_done = note.share_done
            training_kind = note.training
        elif saved is not None and saved.run.done_before:
            start = saved.run.start
            share_done = saved.run.done_before
            training_kind = saved.run.training_before
        else:
            return settings
        if settings.run.start != "auto":  # the user has chosen
            start = settings.run.start
        return settings.with_table(
            "run", done_before=share_done, start=start, training_before=training_kind
        )

    def check_folder(self) -> None:
        """Raise SettingsError unless the folder is free, or has a run that this file resumes."""
        if not self.folder.invite.exists():
            # A run that has lost its log starts again under a new ID, so it lacks an invite too.
            has_lost_log = bool(self.folder.record.rescues)
            if not has_lost_log:
                refuse_taken(self.folder.root, option="--dir")  # unless it is absent or empty
            return
        root, invite = self.folder.root, invite_at(self.folder.invite)
        if invite.run != self.file.name:
            raise SettingsError(f"{root} belongs to run {invite.run!r}: use another --dir")
        if invite.store != self.store:
            place = invite.store or "the folder of its syncer"
            raise SettingsError(f"the run's log is in {place}, and can't move: restore [launch] at")
        if not self.folder.is_launched:
            self._check_prepared_by_hand(invite)

    def _check_prepared_by_hand(self, invite: Invite) -> None:
        """Check a run from `atoll init`: it needs its own run file, and mustn't be running."""
        path = self.folder.run_file
        if path.exists() and path.read_text(encoding="utf-8") != self.text:
            raise SettingsError(
                f"run {invite.run!r} was prepared with `atoll init`: add the [[site]] tables to "
                f"{path} and pass that, or use another name"
            )
        if has_syncer(invite):
            raise SettingsError(
                f"run {invite.run!r} has a syncer that was started manually: stop it"
            )

    def revoked_sites(self) -> list[str]:
        """The names of the revoked sites, after taking back the `reinvited` ones.

        A revoked site gets no invite, secrets or code, and is removed as if it weren't in the file.
        """
        names = [site.name for site in self.file.sites]
        for name in self.reinvited:
            if name not in names:
                raise SettingsError(f"--reinvite {name}: the run has no site with that name")
            delete_file(self.folder.revoked(name))
        revoked = [name for name in names if self.folder.revoked(name).exists()]
        if revoked == names:
            raise SettingsError("all sites are revoked: add one, or pass --reinvite SITE")
        return revoked

    def write_folder(self, settings: SyncerSettings, syncer: Part, has_remote_parts: bool) -> None:
        """Create the run's folder on this machine, or bring it up to date."""
        folder = self.folder
        address = syncer.table.address  # empty unless the user has set one in [syncer]
        # A run with a store has the port 0. Its address is never used, so 1 is only a filler.
        addresses = [parse_address(address) if address else Address(LOOPBACK, syncer.port or 1)]
        has_tls = not self.store and (has_remote_parts or bool(address))
        if not folder.invite.exists():  # a new run: create its keys and its invite
            folder.create_keys(self.file.name, [] if self.store else addresses, has_tls, self.store)
        if self._has_saved_settings:
            resume_run(folder, settings)  # saves the new ones, or raises if a change is forbidden
        else:
            folder.save_settings(settings)
        if has_tls:  # an existing run may have been local so far, or had another address
            self._enable_tls(addresses)
        # The run will have a newer model than `down` has fetched.
        folder.update(typed=folder.allowlist, was_fetched=False)
        if self.earlier_model is not None:
            self._record_earlier_model(self.earlier_model)
        folder.hide_from_git()
        if self.text:
            write_whole(folder.run_file, self.text)
        # With --continue, `up.py` saves the changed experiment only once the sites have started.
        if not self.continues:
            self.save_experiment()

    def _enable_tls(self, addresses: list[Address]) -> None:
        """Create the syncer's certificate if necessary, and put it into the run's invite."""
        folder = self.folder
        if not folder.certificate.exists():
            certificate = make_certificate(self.file.name, [addresses[0].host])
            write_credentials(certificate, folder.certificate, folder.certificate_key)
        pem = folder.certificate.read_text(encoding="utf-8")
        invite = read_invite(folder.invite)
        folder.replace_invite(replace(invite, addresses=tuple(addresses), ca_pem=pem))

    def _record_earlier_model(self, model: Path) -> None:
        """Record the model that the run continues from, and an unfinished run's time and cost."""
        self.folder.update(earlier_model=str(model.absolute()))
        note = read_note(model)
        # An account has a run's time and cost up to the time `at`, which is 0 if it is empty.
        has_account = bool(note.account.at)
        if has_account and note.share_done < 1:  # so that the summary covers the whole run
            self.folder.update(earlier_account=note.account.continued_at(time.time()))

    def save_experiment(self) -> None:
        """Save this command's experiment, so that the next `atoll up` compares with it."""
        if self.experiment is not None:
            self.folder.update(experiment=self.experiment)
