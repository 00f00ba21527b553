"""The invite: a file with everything that a learner needs to join a run.

It is a JSON file containing the run's name, its address, the syncer's TLS certificate, and a
*pass*: the credential that says what its holder may do (`passes.py`). The pass is secret, so the
file is refused unless only its owner can read it (mode 0600).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from atoll.common.protocol import AccessError
from atoll.common.protocol.addresses import Address, is_loopback, parse_address
from atoll.common.protocol.file_format import FORMAT, Formatted, why_format_is_refused
from atoll.common.protocol.passes import Pass, Role, Secret, issue, read_pass, run_id
from atoll.common.protocol.private import read_private, write_private

INVITE = "run.invite"
"""The invite's name in the run folder."""


@dataclass(frozen=True)
class Invite:
    """How to reach a run: through a `store`, or at the addresses of its syncer and its standbys.

    `store` is the address of a bucket or a shared folder; empty for a run over the network.
    `run_id` distinguishes runs with the same name. `ca_pem` is the syncer's certificate. If it is
    empty, the connection has no TLS, so all addresses have to be on this machine.
    """

    run: str
    run_id: str
    addresses: tuple[Address, ...]
    ca_pem: str
    pass_: Pass
    store: str = ""

    def __post_init__(self) -> None:
        if not self.run:
            raise AccessError("the invite doesn't name a run")
        if not self.addresses and not self.store:
            raise AccessError(f"the invite to run {self.run!r} has no address")
        far = [str(address) for address in self.addresses if not is_loopback(address.host)]
        if far and not self.ca_pem:
            raise AccessError(
                f"the invite to run {self.run!r} has no certificate for {far[0]}: make a "
                "new one with `atoll init`"
            )

    @property
    def has_tls(self) -> bool:
        """Whether to connect with TLS."""
        return bool(self.ca_pem)

    def watch_only(self) -> Invite:
        """A copy of this invite whose pass only allows watching."""
        return replace(self, pass_=self.pass_.watch_only())

    def with_pass(
        self,
        secret: Secret,
        name: str,
        role: Role,
        ends: int = 0,
        tokens: int = 0,
        learners: int = 0,
    ) -> Invite:
        """A copy of this invite with a new pass for `name`, signed with the run's secret.

        The pass expires at the Unix time `ends`, and allows `tokens` per step and this many
        `learners` at once. 0 means never, the run's usual amount, and any number.
        """
        return replace(self, pass_=issue(secret, name, role, ends, tokens, learners))


def invite_to(
    run: str, addresses: Sequence[Address], ca_pem: str, secret: Secret, store: str = ""
) -> Invite:
    """Make an invite that learners can use under any name."""
    return Invite(run, run_id(secret), tuple(addresses), ca_pem, issue(secret), store)


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename={"pass_": "pass"}):
    """The JSON structure of an invite file."""

    run: str
    run_id: str
    pass_: str
    addresses: tuple[str, ...] = ()
    ca_pem: str = ""
    store: str = ""
    format: int = FORMAT


_file_decoder = msgspec.json.Decoder(_File)
_format_decoder = msgspec.json.Decoder(Formatted)
"""Reads only the `format` field, which the invites of every version of Atoll have."""


def write_invite(path: Path, invite: Invite) -> None:
    """Write an invite to a new file. Raises AccessError if the file exists."""
    write_private(path, text_of(invite))


def text_of(invite: Invite) -> bytes:
    """The contents of an invite file."""
    addresses = tuple(str(address) for address in invite.addresses)
    file = _File(
        invite.run, invite.run_id, invite.pass_.text, addresses, invite.ca_pem, invite.store
    )
    return msgspec.json.format(msgspec.json.encode(file), indent=2) + b"\n"


def read_invite(path: Path) -> Invite:
    """Read an invite from its file, or the run's folder. An AccessError says what to do."""
    path = path / INVITE if path.is_dir() else path
    if not path.exists():
        raise AccessError(
            f"{path} doesn't exist: pass the run.invite file or the run's folder, "
            "or a name that `atoll ls` lists. For a run from another computer, add its --site"
        )
    return read_private(path, lambda raw: invite_in(raw, path))


def invite_in(raw: bytes, path: Path) -> Invite:
    """Parse the contents of an invite file. If that fails, the AccessError says what to do."""
    file = _decoded(raw, path)
    addresses = tuple(parse_address(text) for text in file.addresses)
    pass_ = read_pass(file.pass_)
    return Invite(file.run, file.run_id, addresses, file.ca_pem, pass_, file.store)


def read_secret(path: Path) -> Secret:
    """Read the run's secret from its file."""
    return read_private(path, lambda text: Secret(text.decode(errors="replace").strip()))


def _decoded(raw: bytes, path: Path) -> _File:
    """Decode an invite file, after checking that this version can read its format."""
    with suppress(msgspec.DecodeError):
        why_unsupported = why_format_is_refused(_format_decoder.decode(raw).format)
        if why_unsupported:
            raise AccessError(f"{path} {why_unsupported}")
        return _file_decoder.decode(raw)
    # It didn't decode. Perhaps the user has named another file in the run's folder.
    invite = path.with_name(INVITE)
    has_invite = invite != path and invite.exists()
    fix = f"use {invite}" if has_invite else f"copy {INVITE} again from the run's folder"
    raise AccessError(f"{path} isn't an invite: {fix}")  # no `from`: the cause may quote the pass
