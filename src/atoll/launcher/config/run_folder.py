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

    admit              creates the keys and the invite, which has the run's ID
    begin              records the settings in run.toml
    resume             on each later start, checks the run file against that record
    reset_for_new_id   if the log is lost, prepares for another `admit`
    delete             removes the files that Atoll wrote

The functions after the class find a run's folder, invite or log from a command's argument.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from atoll.common.links import LinkError
from atoll.common.links.endpoint import find_invite
from atoll.common.observe.account import Account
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
from atoll.common.protocol.passes import ANYBODY, Role, Secret, new_secret, presented
from atoll.common.protocol.private import replace_private, write_private
from atoll.common.protocol.tls import make_certificate, server_context, write_credentials
from atoll.common.store.disk import write_whole
from atoll.common.store.interface import Blobs
from atoll.common.store.log.identity import check_run, reserve
from atoll.common.store.log.reader import blobs_of, check_first_entry, has_begun
from atoll.common.store.places import address_of, store_at
from atoll.common.watcher import Watcher
from atoll.core.settings import BUDGET_KEYS, SettingsError
from atoll.deleting import IN_RUN_FOLDER, TIED_TO_RUN_ID, delete_file, delete_if_empty, delete_own
from atoll.launcher.config.run_file import (
    SYNCER_KEYS,
    differences,
    read_run_file,
    write_resolved,
)
from atoll.syncer.settings import SyncerSettings

if TYPE_CHECKING:
    from atoll.syncer.service import SyncerOptions

PROTOCOL_MAY_CHANGE = ("K", "on_quorum_loss", "guest_share")
"""The keys of [protocol] that may change when a run is resumed."""
RUN_MAY_CHANGE = ("data", "shares", "max_held_s", "patience_s")
"""The keys of [run] that may change when a run is resumed."""
CHECKED_ON_RESUME = tuple(key for key in SYNCER_KEYS if key not in ("job", "service"))
"""The tables and top-level keys in which a resumed run may only have the changes above."""
RUNS = Path(".atoll", "runs")
"""Where `atoll up` puts run folders, relative to the working folder."""


class FolderBusyError(ValueError):
    """Another command is changing the run."""


@dataclass(frozen=True, slots=True)
class RunFolder:
    """The paths in a run folder. `admit` and `begin` create a run, and `resume` continues it."""

    root: Path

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
        """A file with the path of the model that this run continues. It exists until the syncer has
        received that model.
        """
        return self.root / "up" / "earlier-model"

    @property
    def earlier_account(self) -> Path:
        """The file with the run's progress and costs from before its log was lost."""
        return self.root / "up" / "earlier-account.json"

    @property
    def fetched_flag(self) -> Path:
        """A file that exists once `atoll down` has fetched the model, so the syncer may be gone."""
        return self.root / "up" / "was-fetched"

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
        """Read the run's secret, which grants full access. Raises SettingsError if it is missing or
        doesn't match the invite.
        """
        if not self.secret.exists():
            raise SettingsError(
                f"{address_of(self.root)} doesn't contain the run's secret: use the run's "
                "own folder, the one that `atoll init` created"
            )
        secret, invite = read_secret(self.secret), read_invite(self.invite)
        if presented(invite.pass_.authorization, secret) is None:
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

    def reset_for_new_id(self) -> None:
        """Delete the run's keys and settings, so that `admit` can give the run a new ID.

        The ID is first added to `earlier_ids`. If the current ID is found there, this call was
        interrupted and has to be repeated.
        """
        write_whole(self.root / "up" / "earlier-ids", "\n".join(dict.fromkeys(self.run_ids)))
        delete_own(self.root, TIED_TO_RUN_ID)
        delete_file(self.invite)

    # ------------------------------------------------------------ the run's log

    @property
    def place(self) -> str:
        """Where the run's log is: the folder `state`, or a bucket or shared folder."""
        store = read_invite(self.invite).store if self.invite.exists() else ""
        # The invite's store is PLACE/RUN_NAME, such as s3://bucket/reef.
        return store.rpartition("/")[0] or str(self.state)

    @property
    def is_shared(self) -> bool:
        """Whether the log is in a bucket or shared folder, and learners reach the syncer there."""
        return self.invite.exists() and bool(read_invite(self.invite).store)

    def blobs(self) -> Blobs:
        """The store that holds the run's log. Raises OtherRun if another run has replaced it."""
        invite = read_invite(self.invite)
        blobs = blobs_of(self.place, invite.run)
        check_run(blobs, invite.run_id)
        check_first_entry(blobs)
        return blobs

    def check_version(self) -> None:
        """Raise if the run was begun by a version of Atoll whose runs this version doesn't read.

        A bucket or shared folder may be down, so its log is only checked when it is read.
        """
        if not self.invite.exists():
            return
        invite = invite_at(self.invite)
        if not invite.store:
            check_first_entry(blobs_of(self.state, invite.run))

    @property
    def is_new(self) -> bool:
        """Whether no syncer has started this run yet.

        Tapes without a log mean that the run did start, but its log was lost. That doesn't count as
        new, because a syncer would then silently start the run from scratch.
        """
        has_tapes = self.tapes.is_dir() and any(self.tapes.iterdir())
        is_set_up = self.tapes.is_dir()  # `begin` creates that folder
        return is_set_up and not has_tapes and not has_begun(self.blobs())

    # ------------------------------------------------------------ from creation to deletion

    def admit(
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

    def begin(self, settings: SyncerSettings) -> None:
        """Write `run.toml`, and create the subfolders."""
        for folder in (self.root / "logs", self.state, self.tapes):
            folder.mkdir(parents=True, exist_ok=True)
        write_resolved(self.resolved, settings)

    def resume(self, asked: SyncerSettings) -> SyncerSettings:
        """Return the settings with which to continue the run, given those `asked` for in the run
        file.

        Raises SettingsError if a setting has changed that must not. The budget may be raised, even
        after the run has ended. The keys in `PROTOCOL_MAY_CHANGE` and `RUN_MAY_CHANGE`, [job] and
        [service] may change too, but the syncer keeps its addresses because they are in the
        invites.
        """
        self.check_version()
        saved = read_run_file(self.resolved)
        old_run, old_service = saved.run, saved.service
        # These two describe the earlier run whose model this one continues. `atoll up` sets them,
        # so the run file doesn't have them.
        asked = asked.with_table(
            "run", done_before=old_run.done_before, training_before=old_run.training_before
        )
        asked = asked.with_table(
            "service", host=old_service.host, port=old_service.port, standby=old_service.standby
        )
        is_longer = asked.run.unit == old_run.unit and asked.run.budget > old_run.budget
        forbidden = [
            change
            for change in differences(saved, asked, CHECKED_ON_RESUME)
            if not _may_change(change.key, is_longer)
        ]
        if forbidden:
            raise SettingsError(
                f"the run in {self.root} has different settings from the run file: "
                f"{'; '.join(map(str, forbidden))}. These can't change once a run has started: "
                "restore them, or start a new run in another folder"
            )
        if is_longer:
            delete_file(self.report)  # the run continues, so the report is outdated
            continues_unfinished_run = old_run.share_skipped != 0
            if old_run.budget and continues_unfinished_run:
                # `done_before` is the fraction of the budget that an earlier run has trained. The
                # 400 steps that were 0.4 of 1,000 are 0.2 of 2,000.
                done_before = old_run.done_before * old_run.budget / asked.run.budget
                asked = asked.with_table("run", done_before=done_before)
        if asked != saved:
            self.begin(asked)  # rewrites `run.toml`
        return asked

    def syncer_options(self, new: bool) -> SyncerOptions:
        """The options for starting this run's syncer. `new` says whether it begins the run."""
        from atoll.syncer.service import SyncerOptions  # deferred: only a syncer needs it

        has_tls = self.certificate.exists()
        earlier = Account()
        if self.earlier_account.exists():
            earlier = msgspec.json.decode(self.earlier_account.read_bytes(), type=Account)
        return SyncerOptions(
            self.place,
            self.own_secret(),
            new,
            tls=server_context(self.certificate, self.certificate_key) if has_tls else None,
            tapes=self.tapes,
            uses_mailbox=self.is_shared,  # exchange messages as files in the store
            scratch=self.root.absolute(),
            earlier=earlier,
        )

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


def _may_change(key: str, is_longer: bool) -> bool:
    """Whether a resumed run may change the setting `key`, such as "protocol.K".

    `is_longer` says whether its budget has been raised.
    """
    key_in_run = key.removeprefix("run.")
    if key_in_run in BUDGET_KEYS and is_longer:
        return True
    if key_in_run.partition(".")[0] in RUN_MAY_CHANGE:  # this includes keys like "shares.a"
        return True
    return key.removeprefix("protocol.") in PROTOCOL_MAY_CHANGE


def run_file_name(run: str) -> str:
    """The name of the run file in a run's folder. It can't be `run.toml`, which Atoll writes."""
    return f"{run}.toml" if run != "run" else "my-run.toml"


def folder_named(name: str) -> RunFolder:
    """The folder of the run with this name."""
    return RunFolder(RUNS / name)


def file_of_run(run: str, directory: Path | None) -> Path | None:
    """Find the run file for an argument that is a file, a run's name or a run's folder.

    `directory` replaces the default folder of a run with that name. Returns None if there is no
    such file.
    """
    folders = (RunFolder(directory) if directory else folder_named(run), RunFolder(Path(run)))
    in_folders = [folder.run_file for folder in folders if folder.invite.exists()]
    candidates = (Path(run), Path(f"{run}.toml"), *in_folders)
    return next((path for path in candidates if path.is_file()), None)


def folders_here() -> list[RunFolder]:
    """The folders of the runs that were created in the working folder, with `up` or `init`."""
    roots = [root for parent in (RUNS, Path("runs"), Path()) for root in sorted(parent.glob("*/"))]
    # os.path doesn't raise for another user's folder.
    return [folder for folder in map(RunFolder, roots) if os.path.exists(folder.secret)]  # noqa: PTH110


def invite_at(path: Path) -> Invite:
    """Read the invite from a file, run folder or bucket. If the folder contains the run's secret,
    the invite gets operator rights.
    """
    try:
        invite, secret = find_invite(path), RunFolder(path).secret
        if secret.exists():
            invite = invite.with_pass(read_secret(secret), ANYBODY, Role.OPERATOR)
        return invite
    except (AccessError, LinkError) as error:
        raise SettingsError(str(error)) from error


def watcher_at(run: Path) -> Watcher:
    """Create a `Watcher`, which polls the status of the run with this invite or folder."""
    invite = invite_at(run)
    return Watcher(invite, None if invite.store else store_of(run))  # a store may be down for now


def store_of(run: Path) -> Blobs | None:
    """The store that holds a run's log, given its invite or folder. None without a shared store."""
    if run.is_dir():
        return RunFolder(run).blobs()
    invite = invite_at(run)
    if not invite.store:
        return None
    blobs = store_at(invite.store)
    check_run(blobs, invite.run_id)
    return blobs
