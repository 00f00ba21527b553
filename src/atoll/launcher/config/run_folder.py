"""The run folder, which holds a run's settings, keys, state and logs on the user's machine.

`RunFolder` is the one place that knows the folder's layout:

    NAME.toml       the run file, written by the user, `atoll init` or `atoll up`
    run.toml        Atoll's record of all settings in force, including the defaults
    run.invite      lets learners join under any name (mode 0600)
    keys/           the run's secret, and the syncer's certificate if the run uses TLS
    state/          the run's log (its durable state), unless it is in a bucket or shared folder
    tapes/          recordings of everything that the syncer and the learners decided
    learners/NAME/  a learner's metrics.jsonl, its copy of the model, and perhaps its own invite
    logs/           the output of the processes
    report.json     the final report of a demo
    up/launch.json  all that `atoll up` remembers (`launch_record.py`)
    up/here/        the files of the parts that run on this machine

A *part* is the syncer or a site, as started by the launcher. `atoll up` puts the run folder in
`.atoll/runs/NAME`, where no trainer writes.

A run's folder goes through these calls:

    create_keys        creates the secret, the certificate and the invite, which has the run's ID
    save_settings      writes run.toml. On later starts, `resume.py` checks the run file against it
    reset_for_new_id   if the log is lost, prepares for another `create_keys`
    delete             removes the files that Atoll wrote

`lookup.py` finds a run's folder from a command's argument.
"""

from __future__ import annotations

import fcntl
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from shlex import quote
from typing import Any

import msgspec

from atoll.common.protocol import AccessError
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import (
    INVITE,
    Invite,
    invite_to,
    read_invite,
    read_secret,
    text_of,
    write_invite,
)
from atoll.common.protocol.passes import Secret, new_secret, presented, public_key, sign
from atoll.common.protocol.private import replace_private, write_private
from atoll.common.protocol.tls import make_certificate, write_credentials
from atoll.common.store.disk import write_whole
from atoll.common.store.interface import Blobs
from atoll.common.store.log.identity import check_run, reserve
from atoll.common.store.log.reader import blobs_of, check_first_entry, has_begun
from atoll.common.store.places import address_of, store_at
from atoll.core.settings import SettingsError
from atoll.deleting import IN_RUN_FOLDER, TIED_TO_RUN_ID, delete_file, delete_if_empty, delete_own
from atoll.launcher.config.allowlist import Allowlist
from atoll.launcher.config.launch_record import LaunchRecord, Rescue
from atoll.launcher.config.run_file import write_resolved
from atoll.launcher.config.sites import is_site_name
from atoll.launcher.config.ssh_command import PlaceText
from atoll.syncer.settings import SyncerSettings

RUNS = Path(".atoll", "runs")
"""Where `atoll up` puts run folders, relative to the working folder."""
_updating = threading.Lock()
"""For the threads of one command. Between commands, there is `RunFolder.locked`."""


class FolderBusyError(ValueError):
    """Another command is changing the run."""


@dataclass(frozen=True, slots=True)
class RunFolder:
    """The paths in a run folder, which may not exist yet."""

    root: Path
    typed: Allowlist = field(default_factory=Allowlist, compare=False)
    """What the user has typed in the current command."""

    # ------------------------------------------------------------ paths of settings and keys

    @property
    def run_file(self) -> Path:
        """The path of the run file. Runs of `atoll demo` and `atoll chaos` have no such file."""
        return self.root / run_file_name(read_invite(self.invite).run)

    @property
    def resolved(self) -> Path:
        """The record of all settings in force. Only Atoll writes it."""
        return self.root / "run.toml"

    @property
    def invite(self) -> Path:
        """The invite for learners."""
        return self.root / INVITE

    @property
    def secret(self) -> Path:
        """The file with the run's secret."""
        return self.root / "keys" / "secret"

    @property
    def certificate(self) -> Path:
        """The syncer's certificate. Exists only if the run uses TLS."""
        return self.root / "keys" / "server.pem"

    @property
    def certificate_key(self) -> Path:
        """The private key of the syncer's certificate."""
        return self.root / "keys" / "server.key"

    @property
    def tunnel_key(self) -> Path:
        """The SSH key with which sites reach the syncer."""
        return self.root / "keys" / "tunnel"

    # ------------------------------------------------------------ the launch record

    @property
    def record_file(self) -> Path:
        """The file of the launch record."""
        return self.root / "up" / "launch.json"

    @property
    def record(self) -> LaunchRecord:
        """Read the launch record. It is empty for a run that `atoll up` hasn't started."""
        try:
            return msgspec.json.decode(self.record_file.read_bytes(), type=LaunchRecord)
        except (FileNotFoundError, NotADirectoryError):
            return LaunchRecord()
        except msgspec.DecodeError as error:
            raise SettingsError(
                f"{self.record_file} is damaged ({error}): move {self.root} away, and name the "
                "run's machines with --site"
            ) from error

    def save_record(self, record: LaunchRecord) -> None:
        """Replace the launch record atomically."""
        self.record_file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_whole(self.record_file, msgspec.json.encode(record, order="sorted").decode())

    def update(self, **changes: Any) -> LaunchRecord:
        """Change some fields of the launch record, and return it."""
        return self.update_by(lambda record: msgspec.structs.replace(record, **changes))

    def update_by(self, change: Callable[[LaunchRecord], LaunchRecord]) -> LaunchRecord:
        """Like `update`, for a change that depends on the record."""
        with _updating:
            before = self.record
            if (after := change(before)) != before:
                self.save_record(after)
        return after

    @property
    def is_launched(self) -> bool:
        """Whether `atoll up` has started this run, and not the user by hand."""
        return bool(self.record.parts)

    @property
    def relay_lock(self) -> Path:
        """The file that is locked while the relay runs."""
        return self.root / "up" / "relay.lock"

    @property
    def claims(self) -> Path:
        """The folder in which the sites on this machine record which paths they write to."""
        return self.root / "up" / "claims"

    # ------------------------------------------------------------ what may be contacted

    def with_typed(self, typed: Allowlist) -> RunFolder:
        """This folder, for a command in which the user has also typed this."""
        return replace(self, typed=self.typed | typed)

    @property
    def allowlist(self) -> Allowlist:
        """All that the user has typed for this run, now or earlier."""
        return self.record.typed | self.typed

    @property
    def untyped_places(self) -> list[str]:
        """The places of the run's parts that only a machine has named."""
        allowlist, places = self.allowlist, dict.fromkeys(place for _, place in self.record.parts)
        return [place for place in places if not allowlist.allows("place", place)]

    def checked_invite(self) -> Invite:
        """The run's invite, to connect with. Only a launched run's may come from a machine."""
        invite = read_invite(self.invite)
        return self.allowlist.checked(invite) if self.is_launched else invite

    def clearing_command(self, run: str, place: str) -> str:
        """The command that removes what is left of a run at a place. It has the place's SSH
        options, because this folder may be gone by then.
        """
        options = self.allowlist.ssh_options.get(place.removeprefix("ssh://"), ())
        return f"atoll down {run} --site {quote(PlaceText(place, options).without_args)} --discard"

    # ------------------------------------------------------------ paths of state, tapes and logs

    @property
    def state(self) -> Path:
        """The folder for the run's log, unless the log is stored elsewhere. See `place`."""
        return self.root / "state"

    @property
    def tapes(self) -> Path:
        """The folder with the recordings of the syncer's and the learners' events and decisions."""
        return self.root / "tapes"

    @property
    def report(self) -> Path:
        """The final report of `atoll demo` or `atoll chaos`."""
        return self.root / "report.json"

    def metrics(self, learner: str) -> Path:
        """The file where a learner writes a line for each step."""
        return self.of_learner(learner) / "metrics.jsonl"

    def of_learner(self, learner: str) -> Path:
        """The folder where a learner keeps its files, such as its copy of the model."""
        return self.root / "learners" / learner

    def invite_made_for(self, name: str) -> Path:
        """The file that `atoll invite` writes for a name or a pattern."""
        return self.root / f"{name.replace('*', 'any')}.invite"

    def own_invite(self, learner: str) -> Path:
        """The invite that `atoll up` has made for a site."""
        return self.of_learner(learner) / "run.invite"

    def revoked(self, learner: str) -> Path:
        """A file that exists while `atoll up` must not invite a site again."""
        return self.of_learner(learner) / "revoked"

    @property
    def invited_sites(self) -> list[str]:
        """The sites that have an `own_invite`."""
        return self._sites_with(INVITE)

    @property
    def revoked_sites(self) -> list[str]:
        """The sites that are `revoked`."""
        return self._sites_with("revoked")

    def _sites_with(self, file_name: str) -> list[str]:
        names = (path.parent.name for path in self.root.glob(f"learners/*/{file_name}"))
        return sorted(filter(is_site_name, names))

    def log(self, name: str) -> Path:
        """The log file for a process's output."""
        return self.root / "logs" / f"{name}.log"

    # ------------------------------------------------------------ the run's identity

    def own_secret(self) -> Secret:
        """Read the run's secret, which grants full access.

        Raises SettingsError if it is missing or doesn't match the invite.
        """
        if not self.secret.exists():
            raise SettingsError(
                f"{address_of(self.root)} doesn't contain the run's secret: use the run's "
                "own folder, the one that `atoll init` created"
            )
        secret, invite = read_secret(self.secret), read_invite(self.invite)
        is_invite_valid = presented(invite.pass_.authorization, secret) is not None
        if not is_invite_valid:
            raise SettingsError(
                f"{self.secret} doesn't match {self.invite}: one of them is damaged, or from "
                "another run. Restore it from a copy of the run's folder"
            )
        return secret

    @property
    def run_id(self) -> str:
        """The ID of the run in this folder; empty if there is none."""
        return read_invite(self.invite).run_id if self.invite.exists() else ""

    @property
    def run_ids(self) -> list[str]:
        """All IDs that the run has had, the oldest first.

        A run gets a new ID whenever its log is lost, so that the old syncer can't take part in it.
        """
        return [*dict.fromkeys([*self.record.earlier_ids, *filter(None, [self.run_id])])]

    def reset_for_new_id(self) -> None:
        """Delete the run's keys and settings, so that `create_keys` can give the run a new ID.

        The rescue is recorded first. So if `run_id in record.earlier_ids`, this call was
        interrupted and has to be repeated.
        """
        record = self.record
        if self.run_id not in ("", *record.earlier_ids):
            old, new = self.own_secret(), new_secret()
            rescues = (*record.rescues, Rescue(public_key(old), sign(old, public_key(new))))
            self.update(rescues=rescues, next_secret=new.reveal())
        self.update(has_run=False, was_fetched=False)
        delete_own(self.root, TIED_TO_RUN_ID)
        delete_file(self.invite)

    # ------------------------------------------------------------ the run's log

    @property
    def store(self) -> str:
        """The run's location in a bucket or shared folder, such as s3://bucket/reef, if any."""
        return self.checked_invite().store if self.invite.exists() else ""

    @property
    def place(self) -> str:
        """Where the run's log is: the folder `state`, or a bucket or shared folder."""
        return self.store.rpartition("/")[0] or str(self.state)

    @property
    def is_shared(self) -> bool:
        """Whether the log is in a bucket or shared folder, and learners reach the syncer there."""
        return bool(self.store)

    def blobs(self) -> Blobs:
        """Open the run's log. Raises OtherRun if another run has replaced it."""
        invite = read_invite(self.invite)
        blobs = blobs_of(self.place, invite.run)
        check_run(blobs, invite.run_id)
        check_first_entry(blobs)
        return blobs

    @property
    def is_new(self) -> bool:
        """Whether no syncer has started this run yet.

        Tapes without a log mean that the run did start, but its log was lost. That doesn't count as
        new, because a syncer would then silently start the run from scratch.
        """
        has_tapes = self.tapes.is_dir() and any(self.tapes.iterdir())
        is_set_up = self.tapes.is_dir()  # `save_settings` creates that folder
        return is_set_up and not has_tapes and not has_begun(self.blobs())

    # ------------------------------------------------------------ from creation to deletion

    def create_keys(
        self, run: str, addresses: Sequence[Address], has_tls: bool, store: str = ""
    ) -> Invite:
        """Create the secret, certificate and invite for a new run. Nothing is overwritten.

        `addresses` are where learners reach the syncer and, if there is one, the standby syncer.
        The certificate is valid for all of them. A run that communicates through a `store` (a
        bucket or shared folder) has no addresses. That store is reserved for the run, and gets a
        copy of the invite.
        """
        hosts = list(dict.fromkeys(address.host for address in addresses))
        credentials = make_certificate(run, hosts) if has_tls else None
        record = self.record
        secret = Secret(record.next_secret) if record.rescues else new_secret()
        pem = credentials.certificate_pem if credentials else ""
        invite = invite_to(run, addresses, pem, secret, store)
        if store:  # first, so that a refusal leaves nothing here
            blobs = store_at(store)
            reserve(blobs, invite.run_id, store)
            blobs.create(INVITE, text_of(invite))
        self.secret.parent.mkdir(parents=True, exist_ok=True)
        if credentials:
            write_credentials(credentials, self.certificate, self.certificate_key)
        write_private(self.secret, secret.reveal().encode())
        write_invite(self.invite, invite)
        return invite

    def replace_invite(self, invite: Invite) -> None:
        """Replace `run.invite` atomically."""
        replace_private(self.invite, text_of(invite))

    def save_settings(self, settings: SyncerSettings) -> None:
        """Write `run.toml`, and create the subfolders."""
        for folder in (self.root / "logs", self.state, self.tapes):
            folder.mkdir(parents=True, exist_ok=True)
        write_resolved(self.resolved, settings)

    def hide_from_git(self) -> None:
        """Keep the run's keys out of the user's repository, unless this is their own --dir."""
        if self.root.parent == RUNS:
            write_whole(self.root / ".gitignore", "*\n")

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Lock the folder, so that no other command starts or ends this run at the same time.

        Raises FolderBusyError if another command holds the lock.
        """
        new_folders = [path for path in (self.root, *self.root.parents) if not path.exists()]
        self.root.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(self.root, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            raise FolderBusyError(
                f"another `atoll up` or `atoll down` is changing the run in {self.root}: wait for "
                "it or interrupt it, then repeat this command"
            ) from None
        except OSError:  # some network file systems can't lock a folder
            pass
        try:
            yield
        finally:
            delete_if_empty(*new_folders)
            os.close(descriptor)

    def delete(self) -> list[str]:
        """Delete the files that Atoll wrote here. Returns the remaining paths, files first."""
        invite = read_invite(self.invite)
        delete_file(self.run_file)
        if self.root.parent == RUNS:  # in any other folder, .gitignore is the user's file
            delete_file(self.root / ".gitignore")
        for name in ("syncer", *(path.name for path in self.root.glob("learners/*"))):
            delete_file(self.log(name))
        for path in set(self.root.glob("*.invite")) - {self.invite}:
            with suppress(AccessError, OSError):
                if read_invite(path).run_id == invite.run_id:
                    delete_file(path)
        delete_own(self.root, IN_RUN_FOLDER)
        delete_file(self.invite)  # last, so that deleting can be repeated
        delete_if_empty(self.root / "logs")
        paths = sorted(self.root.rglob("*"), key=lambda path: (path.is_dir(), path))
        others = [str(path.relative_to(self.root)) for path in paths]
        delete_if_empty(self.root)
        if self.root.parent == RUNS:
            delete_if_empty(RUNS, RUNS.parent)
        return others


def run_file_name(run: str) -> str:
    """The name of the run file in a run's folder. It can't be `run.toml`, which Atoll writes."""
    return f"{run}.toml" if run != "run" else "my-run.toml"
