"""A copy of the run's records, which `atoll up` leaves on the run's machines as `run.json`.

With a copy, neither another computer (`launcher/catch_up.py`) nor a standby syncer
(`node/standby.py`) needs the computer that has started the run.

    the copy in the folder of   has
    the syncer, or a standby    the run's keys, its settings, and where its parts are
    any other site              only the run's IDs, and where the syncer is

A machine can write anything into its copy, so `copy_in` checks all of it, and only a `RunCopy` that
has passed can be written to a folder. A copy proves itself, even to a computer that has never seen
the run. A run's ID is the hash of a public key, and each *generation* signs the next one's key:

    ID 1 = hash(key 1)    key 1 signs key 2    ID 2 = hash(key 2)    key 2 signs the revision

So a site without the run's secret can neither claim a rescue nor a newer revision.
"""

from __future__ import annotations

import dataclasses
import tomllib
from pathlib import Path
from typing import Annotated

import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_ssh_private_key
from msgspec import Meta
from msgspec.structs import replace

from atoll.common.observe.account import Account
from atoll.common.protocol import AccessError, passes
from atoll.common.protocol.invite import INVITE, Invite, invite_in, read_invite, text_of
from atoll.common.protocol.private import replace_private
from atoll.common.protocol.tls import client_context
from atoll.core.wording import printable
from atoll.deleting import delete_file
from atoll.launcher.config.launch_record import Experiment, LaunchRecord, LeftOff, PartAt, Rescue
from atoll.launcher.config.run_file import parse
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SYNCER, Place, SiteName
from atoll.syncer.settings import SyncerSettings

RUN_COPY = "run.json"
MAX_NAMES = 10_000
"""Each name becomes a folder on the user's computer."""
KeyText = Annotated[str, Meta(max_length=1 << 15)]
"""Short enough for `read_private` to read its file again."""


class BadRecordsError(ValueError):
    """A copy is damaged or forged. The message quotes none of its keys."""


class Records(msgspec.Struct, frozen=True):
    """The part of a copy that only the syncer and the standbys have."""

    secret: KeyText
    invite: KeyText
    certificate_key: KeyText
    tunnel_key: KeyText
    settings: str
    """All settings of the run, as TOML."""
    parts: Annotated[tuple[PartAt, ...], Meta(max_length=MAX_NAMES)]
    left_off: Annotated[tuple[LeftOff, ...], Meta(max_length=MAX_NAMES)]
    experiment: Experiment | None
    earlier_account: Account
    site_passes: Annotated[dict[SiteName, KeyText], Meta(max_length=MAX_NAMES)]
    revoked: Annotated[tuple[SiteName, ...], Meta(max_length=MAX_NAMES)]

    def __repr__(self) -> str:
        return "Records()"  # without the keys

    def parsed_invite(self) -> Invite:
        """The run's invite. Raises AccessError."""
        return invite_in(self.invite.encode(), Path(INVITE))

    def parsed_settings(self) -> SyncerSettings:
        """The run's settings. Raises ValueError."""
        return parse(tomllib.loads(self.settings))


class RunCopy(msgspec.Struct, frozen=True):
    """The contents of `run.json`."""

    rescues: tuple[Rescue, ...]
    key: bytes
    """The public key of the run's secret."""
    revision: Annotated[int, Meta(ge=0, lt=2**62)]
    """Rises with each `atoll up`."""
    syncer_place: Place
    signature: bytes = b""
    records: Records | None = None
    is_standby: bool = False
    """Whether the site that has this copy takes over if the syncer is lost."""

    @property
    def run_ids(self) -> list[str]:
        """All IDs that the run has had, oldest first."""
        return [passes.run_id_of_key(key) for key in self._keys]

    @property
    def version(self) -> tuple[int, int]:
        """The generation and the revision. Of two copies, the one with the larger pair is newer."""
        return len(self._keys), self.revision

    @property
    def _keys(self) -> list[bytes]:
        return [*(rescue.key for rescue in self.rescues), self.key]

    @property
    def _signed_text(self) -> bytes:
        return msgspec.json.encode([self._keys, self.revision, self.syncer_place])

    def signed(self, secret: passes.Secret) -> RunCopy:
        """This copy with its signature."""
        return replace(self, signature=passes.sign(secret, self._signed_text))

    def is_proven(self) -> bool:
        """Whether each rescue, and the revision, is signed by the key that it has to be."""
        signed = [(each.key, each.signature) for each in self.rescues]
        signed.append((self.key, self.signature))
        texts = [*self._keys[1:], self._signed_text]
        has_cycle = len(set(self._keys)) < len(self._keys)
        return not has_cycle and all(
            passes.is_signed(key, text, signature)
            for (key, signature), text in zip(signed, texts, strict=True)
        )


def next_copy(folder: RunFolder, syncer_place: str) -> RunCopy:
    """Raise the folder's revision, and return a copy with its records."""
    record, secret = folder.update(revision=folder.record.revision + 1), folder.own_secret()
    keys = (folder.certificate_key, folder.tunnel_key)
    certificate_key, tunnel_key = (path.read_text() if path.exists() else "" for path in keys)
    records = Records(
        secret.reveal(),
        folder.invite.read_text(),
        certificate_key,
        tunnel_key,
        folder.resolved.read_text(encoding="utf-8"),
        record.parts,
        record.left_off,
        record.experiment,
        record.earlier_account,
        {name: read_invite(folder.own_invite(name)).pass_.text for name in folder.invited_sites},
        tuple(folder.revoked_sites),
    )
    key = passes.public_key(secret)
    return RunCopy(record.rescues, key, record.revision, syncer_place, records=records).signed(
        secret
    )


def copy_in(raw: bytes, run: str) -> RunCopy:
    """Decode and check `run.json` of the run with this name. Raises BadRecordsError."""
    try:
        copy = msgspec.json.decode(raw, type=RunCopy)
        if not copy.is_proven():
            raise ValueError("they aren't signed with the run's keys")
        if copy.records is not None:
            _check(copy.records, copy.key, run)
    except msgspec.DecodeError:
        raise BadRecordsError("a name, a place or another field in them isn't valid") from None
    except (ValueError, AccessError, RecursionError, UnsupportedAlgorithm, TypeError) as error:
        raise BadRecordsError(printable(str(error))[:200]) from None
    return copy


def _check(records: Records, key: bytes, run: str) -> None:
    """Raise unless every field can be used, and belongs to the run that has this name and key."""
    secret, invite = passes.Secret(records.secret), records.parsed_invite()
    texts = (invite.pass_.text, *records.site_passes.values())
    if not all(passes.presented(passes.read_pass(text).authorization, secret) for text in texts):
        raise ValueError("a pass in them isn't the run's")
    identity = invite.run, records.parsed_settings().name, invite.run_id, passes.public_key(secret)
    if identity != (run, run, passes.run_id_of_key(key), key):
        raise ValueError("they are another run's")
    if [part.name for part in records.parts].count(SYNCER) != 1:
        raise ValueError("they have no syncer")
    if not invite.store:  # without TLS, any program at the tunnel's port would get requests
        client_context(invite.ca_pem or "none")
    if records.tunnel_key:
        load_ssh_private_key(records.tunnel_key.encode(), None).public_key()


def write_copy(
    copy: RunCopy, folder: RunFolder, invite: Invite, settings: SyncerSettings, own: LaunchRecord
) -> None:
    """Make a folder agree with a checked copy that has records. The caller chooses what to use of
    its `invite` and its `settings`, and `own` has the other fields of the launch record.

    The invite is written last, so after a crash the folder still counts as older than the copy.
    """
    records = copy.records
    assert records is not None
    texts = {
        folder.secret: records.secret,
        folder.certificate: invite.ca_pem,
        folder.certificate_key: records.certificate_key,
        folder.tunnel_key: records.tunnel_key,
    }
    texts |= {folder.own_invite(name): "" for name in folder.invited_sites}
    # A revoked site may be a standby, so a copy can't take a revocation back.
    revoked = {*folder.revoked_sites, *records.revoked}
    for name in records.site_passes.keys() - revoked:
        site_invite = dataclasses.replace(invite, pass_=passes.read_pass(records.site_passes[name]))
        texts[folder.own_invite(name)] = text_of(site_invite).decode()
    for path, text in texts.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        if text:
            replace_private(path, text.encode())
        else:
            delete_file(path)
    for name in revoked:
        folder.of_learner(name).mkdir(parents=True, exist_ok=True)
        folder.revoked(name).touch()
    folder.save_settings(settings)
    folder.save_record(
        replace(
            own,
            revision=copy.revision,
            rescues=copy.rescues,
            parts=records.parts,
            left_off=records.left_off,
            experiment=records.experiment,
            earlier_account=records.earlier_account,
            next_secret=records.secret,
            has_run=True,  # `atoll up` only leaves copies once the syncer has answered
            was_fetched=False,
        )
    )
    folder.replace_invite(invite)
