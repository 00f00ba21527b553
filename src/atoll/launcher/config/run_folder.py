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
    up/             the launcher's records, and the files of parts that run on this machine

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
import hashlib
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from shlex import quote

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
from atoll.common.protocol.passes import Secret, new_secret, presented
from atoll.common.protocol.private import replace_private, write_private
from atoll.common.protocol.tls import make_certificate, write_credentials
from atoll.common.store.disk import write_whole
from atoll.common.store.interface import Blobs
from atoll.common.store.log.identity import check_run, reserve
from atoll.common.store.log.reader import blobs_of, check_first_entry, has_begun
from atoll.common.store.places import address_of, store_at
from atoll.core.settings import SettingsError
from atoll.deleting import IN_RUN_FOLDER, TIED_TO_RUN_ID, delete_file, delete_if_empty, delete_own
from atoll.launcher.config.run_file import write_resolved
from atoll.launcher.config.ssh_command import PlaceText
from atoll.syncer.settings import SyncerSettings

RUNS = Path(".atoll", "runs")
"""Where `atoll up` puts run folders, relative to the working folder."""


class FolderBusyError(ValueError):
    """Another command is changing the run."""


@dataclass(frozen=True, slots=True)
class RunFolder:
    """The paths in a run folder, which may not exist yet."""

    root: Path
    ssh_options: Mapping[str, Sequence[str]] = field(default_factory=dict, compare=False)
    """The SSH options of the current command, by login. They override the saved ones."""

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

    # ------------------------------------------------------------ paths of the launcher's records

    @property
    def places_file(self) -> Path:
        """The file that records where `atoll up` has started the syncer and each site."""
        return self.root / "up" / "places.json"

    @property
    def left_off_file(self) -> Path:
        """The file that records the machines of parts that are no longer in the run."""
        return self.root / "up" / "left-off.json"

    @property
    def revision_file(self) -> Path:
        """The file that counts the run's `atoll up` commands, on any machine (`run_copy.py`)."""
        return self.root / "up" / "revision"

    @property
    def revision(self) -> int:
        """The number in `revision_file`; 0 if there is none."""
        return int(self.revision_file.read_text()) if self.revision_file.exists() else 0

    @property
    def unconfirmed_file(self) -> Path:
        """The file with the places that only another machine has named (`catch_up.py`)."""
        return self.root / "up" / "unconfirmed.json"

    @property
    def unconfirmed_places(self) -> set[str]:
        """The places in `unconfirmed_file`, which mustn't be contacted."""
        path = self.unconfirmed_file
        return set(json.loads(path.read_bytes())) if path.exists() else set()

    @property
    def relay(self) -> Path:
        """The file that says which sites reach the syncer through this machine."""
        return self.root / "up" / "relay.json"

    @property
    def relay_lock(self) -> Path:
        """The file that is locked while the relay runs."""
        return self.root / "up" / "relay.lock"

    @property
    def syncer_ran_flag(self) -> Path:
        """A file that exists once `atoll up` has seen the syncer answer."""
        return self.root / "up" / "has-run"

    @property
    def experiment(self) -> Path:
        """The file that says which commands, code and configs `atoll up` has started."""
        return self.root / "up" / "experiment.json"

    @property
    def claims(self) -> Path:
        """The folder in which the sites on this machine record which paths they write to."""
        return self.root / "up" / "claims"

    @property
    def chosen_folders(self) -> Path:
        """Where `atoll up` records the parts that have a custom `folder` on their machine."""
        return self.root / "up" / "folders"

    @property
    def earlier_model(self) -> Path:
        """A file with the path of the model that this run continues, until the syncer has it."""
        return self.root / "up" / "earlier-model"

    @property
    def earlier_account(self) -> Path:
        """The file with the run's progress and costs from before its log was lost."""
        return self.root / "up" / "earlier-account.json"

    @property
    def fetched_flag(self) -> Path:
        """A file that exists once `atoll down` has fetched the model, so the syncer may be gone."""
        return self.root / "up" / "was-fetched"

    # ------------------------------------------------------------ the user's SSH options

    def ssh_options_for(self, login: str) -> Sequence[str]:
        """The options that the user has given for a login such as "me@box:22", now or earlier."""
        return self.all_ssh_options().get(login, ())

    def clearing_command(self, run: str, place: str) -> str:
        """The command that removes what is left of a run at a place. It has the place's SSH
        options, because this folder may be gone by then.
        """
        options = tuple(self.ssh_options_for(place.removeprefix("ssh://")))
        return f"atoll down {run} --site {quote(PlaceText(place, options).without_args)} --discard"

    def all_ssh_options(self) -> dict[str, Sequence[str]]:
        """The saved and the current SSH options, by login."""
        path = self.root / "up" / "ssh-options.json"
        saved = json.loads(path.read_bytes()) if path.exists() else {}
        return {**saved, **self.ssh_options}

    def save_ssh_options(self) -> None:
        """Keep the current SSH options for later commands. They never leave this machine."""
        if self.ssh_options:
            write_whole(self.root / "up" / "ssh-options.json", json.dumps(self.all_ssh_options()))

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
    def earlier_ids(self) -> list[str]:
        """The run's previous IDs, oldest first.

        A run gets a new ID whenever its log is lost, so that the old syncer can't take part in it.
        """
        path = self.root / "up" / "earlier-ids"
        return path.read_text(encoding="utf-8").split() if path.exists() else []

    @property
    def run_ids(self) -> list[str]:
        """All IDs that the run has had, the oldest first."""
        return [*self.earlier_ids, *filter(None, [self.run_id])]

    @property
    def proof(self) -> str:
        """A value that only a holder of the run's secret can compute. A rescue reveals it, to show
        other laptops that the new generation follows this one.
        """
        return hashlib.sha256(b"rescued " + self.secret.read_bytes()).hexdigest()

    @property
    def earlier_proofs(self) -> list[str]:
        """The `proof` of each earlier generation."""
        path = self.root / "up" / "earlier-proofs"
        return path.read_text(encoding="utf-8").split() if path.exists() else []

    def reset_for_new_id(self) -> None:
        """Delete the run's keys and settings, so that `create_keys` can give the run a new ID.

        The old ID is first added to `earlier_ids`. So if `run_id in earlier_ids`, this call was
        interrupted and has to be repeated.
        """
        if self.secret.exists():
            proofs = dict.fromkeys([*self.earlier_proofs, self.proof])
            write_whole(self.root / "up" / "earlier-proofs", "\n".join(proofs))
        write_whole(self.root / "up" / "earlier-ids", "\n".join(dict.fromkeys(self.run_ids)))
        delete_own(self.root, TIED_TO_RUN_ID)
        delete_file(self.invite)

    # ------------------------------------------------------------ the run's log

    @property
    def store(self) -> str:
        """The run's location in a bucket or shared folder, such as s3://bucket/reef, if any."""
        return read_invite(self.invite).store if self.invite.exists() else ""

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
        secret = new_secret()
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
