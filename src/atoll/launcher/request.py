"""What `atoll up` is asked for, and what follows from that before any machine is contacted.

The run's folder on this machine holds its keys, and `up/places.json` with the place of each part.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from atoll.common.protocol.addresses import Address, parse_address
from atoll.common.protocol.invite import Invite, read_invite
from atoll.common.protocol.tls import make_certificate, write_credentials
from atoll.common.store.disk import write_whole
from atoll.common.store.places import checked_place, is_bucket
from atoll.common.watcher import (
    has_syncer,
)
from atoll.core.settings import SettingsError, StartSetting
from atoll.deleting import delete_file
from atoll.launcher import parts as making
from atoll.launcher.config.run_file import read_run_file
from atoll.launcher.config.run_folder import (
    LOOPBACK,
    RUNS,
    RunFolder,
    free_port,
    invite_at,
    refuse_taken,
)
from atoll.launcher.config.sites import SYNCER, SitesFile
from atoll.launcher.earlier_model import read_note
from atoll.launcher.engines import USE_BUCKET
from atoll.launcher.experiment import Experiment
from atoll.launcher.health import REPEAT
from atoll.launcher.node.part import Part
from atoll.launcher.parts import Places
from atoll.launcher.placement import recorded_places
from atoll.syncer.settings import SyncerSettings


@dataclass(frozen=True)
class LaunchRequest:
    """A run file, its folder, and the options of the command."""

    file: SitesFile
    folder: RunFolder
    text: str = ""
    """The run file, to be kept in the folder."""
    detaches: bool = False
    """Return once the sites train, and leave them running even on this machine."""
    adapt: Callable[[Part], Part] = lambda part: part
    """For `atoll chaos`."""
    experiment: Experiment | None = None
    """What the sites are to run. Sites with other code or configs are restarted."""
    continues: bool = False
    """Whether to train on with a changed experiment, even if the run has ended."""
    earlier_model: Path | None = None
    """For a new run: the fetched model that it goes on from."""
    may_lose_log: bool = False
    """Whether to go on from a site's copy of the model, if the run's log can't be had."""
    reinvited: Collection[str] = ()
    """Revoked sites that the user wants back."""
    repeat: str = REPEAT
    """How to tell the user to run `up` again, without starting the run's sites anew."""

    @property
    def store(self) -> str:
        """Where the run's log is, unless it is on the syncer's disk."""
        at = self.file.launch.at
        return f"{checked_place(at)}/{self.file.name}" if at else ""

    @property
    def model_to_send(self) -> Path | None:
        """The model that the run goes on from, until its syncer has that."""
        if self.earlier_model is None and self.folder.earlier_model.exists():
            return Path(self.folder.earlier_model.read_text(encoding="utf-8"))
        return self.earlier_model

    def render(self) -> str:
        """What would be started. This contacts nothing."""
        places = Places(self.file.name, self.folder)
        first = places[making.hosts_for_syncer(self.file, places)[0].on].syncer_on
        on = self.file.syncer.on or dict(recorded_places(self.folder)).get(SYNCER, first)
        return "\n".join(
            f"# ======== {part.name} on {part.table.on}\n{places[part.table.on].render(part)}"
            for part in self.settings_and_parts(places, on)[1]
        )

    def settings_and_parts(
        self, places: Places, syncer_on: str
    ) -> tuple[SyncerSettings, list[Part]]:
        """The run's settings and its parts, as far as the file decides them."""
        file, folder = self.file, self.folder
        kept = read_run_file(folder.resolved) if folder.resolved.exists() else None
        syncer = making.syncer_table(file, places, syncer_on)
        port = parse_address(syncer.address).port if syncer.address else free_port()
        prices = making.prices_of(file, places)
        run = file.run_file(kept.protocol.M if kept else 0, **prices)
        port = (kept or run).service.port or port
        run = run.with_table("service", host=LOOPBACK, port=0 if self.store else port)
        run = self._as_continuation(run, kept)
        if run.service.ray and not self.store:
            raise SettingsError(f"mergers on Ray need a store: {USE_BUCKET}")
        if self.store and not is_bucket(self.store):
            for table in (syncer, *file.sites):
                if not places[table.on].sees_folders:
                    who = f"{table.name} ({table.on})"
                    raise SettingsError(f"{who} can't see a folder: {USE_BUCKET}")
        return run, making.bare_parts(file, syncer, run, places)

    def _as_continuation(self, run: SyncerSettings, kept: SyncerSettings | None) -> SyncerSettings:
        """Add what a run takes over from the one that it continues. No run file says that."""
        start: StartSetting
        if (model := self.model_to_send) is not None:
            note = read_note(model)
            # By its weights, the model would now count as pretrained, and learn more slowly.
            start = "new" if note.merges_as_new else "auto"
            done, training = note.share_done, note.training
        elif kept is not None and kept.run.done_before:
            done, start, training = kept.run.done_before, kept.run.start, kept.run.training_before
        else:
            return run
        if run.run.start != "auto":
            start = run.run.start
        return run.with_table("run", done_before=done, start=start, training_before=training)

    def check_folder(self) -> None:
        """Raise SettingsError unless the folder is free, or this file can continue its run."""
        if not self.folder.invite.exists():
            if not self.folder.earlier_ids:
                refuse_taken(self.folder.root, "--dir")
            return
        root, invite = self.folder.root, invite_at(self.folder.invite)
        if invite.run != self.file.name:
            raise SettingsError(f"{root} belongs to run {invite.run!r}: use another --dir")
        if invite.store != self.store:
            place = invite.store or "the folder of its syncer"
            raise SettingsError(f"the run's log is in {place}, and can't move: restore [launch] at")
        if not self.folder.places.exists():
            self._check_prepared_by_hand(invite)

    def _check_prepared_by_hand(self, invite: Invite) -> None:
        """A run of `atoll init` can be started from its own run file, unless it is running."""
        path = self.folder.run_file
        if path.exists() and path.read_text(encoding="utf-8") != self.text:
            raise SettingsError(
                f"run {invite.run!r} was prepared with `atoll init`: add the [[site]] tables to "
                f"{path} and pass that, or use another name"
            )
        if has_syncer(invite):
            raise SettingsError(
                f"run {invite.run!r} has a syncer that was started by hand: stop it"
            )

    def revoked_sites(self) -> list[str]:
        """The sites that get no invite, secrets or code. They are removed like dropped ones."""
        names = [site.name for site in self.file.sites]
        for name in self.reinvited:
            if name not in names:
                raise SettingsError(f"--reinvite {name}: the run has no site with that name")
            delete_file(self.folder.revoked(name))
        revoked = [name for name in names if self.folder.revoked(name).exists()]
        if revoked == names:
            raise SettingsError("all sites are revoked: add one, or pass --reinvite SITE")
        return revoked

    def write_folder(self, run: SyncerSettings, syncer: Part, has_remote_parts: bool) -> None:
        """Create the run's folder on this machine, or bring it up to date."""
        folder, address = self.folder, syncer.table.address
        addresses = [parse_address(address) if address else Address(LOOPBACK, syncer.port or 1)]
        if not folder.invite.exists():
            folder.admit(self.file.name, [] if self.store else addresses, False, self.store)
        if folder.resolved.exists():
            folder.resume(run)
        else:
            folder.begin(run)
        if not self.store and (has_remote_parts or address):
            if not folder.certificate.exists():
                made = make_certificate(self.file.name, [addresses[0].host])
                write_credentials(made, folder.certificate, folder.certificate_key)
            pem = folder.certificate.read_text(encoding="utf-8")
            invite = read_invite(folder.invite)
            folder.replace_invite(replace(invite, addresses=tuple(addresses), ca_pem=pem))
        folder.places.parent.mkdir(exist_ok=True)
        delete_file(folder.was_fetched)
        if self.earlier_model is not None:
            write_whole(folder.earlier_model, str(self.earlier_model.absolute()))
            note = read_note(self.earlier_model)
            if note.account.at and note.share_done < 1:  # the summary covers the whole run
                account = msgspec.json.encode(note.account.continued_at(time.time()))
                write_whole(folder.earlier_account, account.decode())
        if folder.root.parent == RUNS:
            write_whole(folder.root / ".gitignore", "*\n")  # it has the run's keys
        if self.text:
            write_whole(folder.run_file, self.text)
        if not self.continues:  # a change only counts as made once the sites train with it
            self.save_experiment()

    def save_experiment(self) -> None:
        """From now on, changes are measured against this command's experiment."""
        if self.experiment is not None:
            self.experiment.save(self.folder)
