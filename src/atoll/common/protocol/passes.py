"""Passes: the access credentials in invites. A pass says what its holder may do, under which names.

    gpu-*.learner.1797870000000.0.4096.8.5b1f…   name, role, issued, ends, tokens, learners, seal

The *seal* is an HMAC of everything before it (the *claim*), with the run's secret as the key. Only
the syncer's machine can therefore issue passes, and it can check them without keeping a list.

The holder of a pass can derive a pass that only allows watching (`watch_only`). The new seal is an
HMAC with the old seal as the key. The dashboard's URL contains such a pass.

A `repr` never shows a secret or a seal. Seals are compared in constant time.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
import time
from dataclasses import dataclass, field, replace
from enum import IntEnum
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from atoll.common.protocol import AccessError

if TYPE_CHECKING:  # a trainer's process imports this module, and may have an old cryptography
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

SECRET_BYTES = 32
MASK = "********"
ANYBODY = "*"
_SEAL_PREFIX = "atoll pass 1: "
"""Precedes the text of a seal, so that no other HMAC with the run's secret can serve as one."""
_WATCH_ONLY = "looks"
"""The word that is added to the text of a watch-only pass."""
_SCHEME = "Bearer "
_SECRET = re.compile(r"^[A-Za-z0-9_-]{43}\Z")
_NAME = re.compile(r"^[A-Za-z0-9_*-]{1,64}\Z")
_PASS = re.compile(
    r"^([A-Za-z0-9_*-]{1,64})"  # name
    r"\.(observer|learner|trusted|operator)"  # role
    r"\.([0-9]{1,15})"  # issued_ms
    r"\.([0-9]{1,12})"  # ends
    r"\.([0-9]{1,12})"  # tokens
    r"\.([0-9]{1,6})"  # learners
    r"(\.looks)?"  # is_watch_only
    r"\.([0-9a-f]{64})\Z"  # seal
)


class Role(IntEnum):
    """What a pass allows. Each role includes the ones before it."""

    OBSERVER = 1
    """Watch the run, and download its model."""
    LEARNER = 2
    """Train. If the pass is limited to certain names, its holder is a guest (`Pass.is_guest`)."""
    TRUSTED = 3
    """Train, without the limits that apply to guests."""
    OPERATOR = 4
    """End the run, retire sites, and revoke passes."""


@dataclass(frozen=True, repr=False)
class Secret:
    """The secret of a run: 32 random bytes as URL-safe text. Only `reveal()` shows it."""

    _text: str

    def __post_init__(self) -> None:
        if not _SECRET.match(self._text):
            raise AccessError(
                f"a run's secret must be 43 URL-safe characters ({SECRET_BYTES} bytes), but this "
                f"one has {len(self._text)}: copy it again from the machine where the run was "
                "created"
            )

    def reveal(self) -> str:
        """The secret as text, for its file."""
        return self._text

    def __repr__(self) -> str:
        return f"Secret({MASK})"


def new_secret() -> Secret:
    """Make a secret for a new run."""
    return Secret(secrets.token_urlsafe(SECRET_BYTES))


def run_id(secret: Secret) -> str:
    """An ID that distinguishes runs with the same name. It reveals nothing about the secret."""
    return run_id_of_key(public_key(secret))


def run_id_of_key(key: bytes) -> str:
    """An ID names a public key, so whoever knows a run's ID can check the run's signatures."""
    return hashlib.sha256(key).hexdigest()[:16]


def public_key(secret: Secret) -> bytes:
    """The key that checks what `sign` has signed with this secret."""
    return _signing_key(secret).public_key().public_bytes_raw()


def sign(secret: Secret, text: bytes) -> bytes:
    """A signature that can be checked without the secret."""
    return _signing_key(secret).sign(text)


def is_signed(key: bytes, text: bytes, signature: bytes) -> bool:
    """Whether the holder of the secret with this public key has signed the text."""
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, text)
    except (InvalidSignature, ValueError):
        return False
    return True


def _signing_key(secret: Secret) -> Ed25519PrivateKey:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    return Ed25519PrivateKey.from_private_bytes(bytes.fromhex(_hmac(secret.reveal(), "atoll key")))


def checksum_key(secret: Secret) -> str:
    """The key with which trusted sites compute the checksums of their batches."""
    return _hmac(secret.reveal(), "atoll checksums")


@dataclass(frozen=True)
class Pass:
    """A pass for one learner, or for all whose names match a pattern such as `gpu-*`."""

    name: str
    """The learner's name, in which `*` matches anything."""
    role: Role
    issued_ms: int
    """When it was issued, in milliseconds since 1970."""
    ends: int
    """When it expires, in seconds since 1970. 0: never."""
    tokens: int
    """Limits the tokens per step, because more tokens have more weight. 0: the run's usual amount.
    """
    learners: int
    """How many learners may use it at the same time. 0: no limit."""
    seal: str = field(repr=False)
    """The HMAC that proves that the pass is genuine, in hexadecimal."""
    is_watch_only: bool = False
    """Whether the pass only allows watching, regardless of the role."""

    def admits(self, learner: str) -> bool:
        """Whether the pass is valid for this learner."""
        return fnmatchcase(learner, self.name)

    def allows(self, role: Role) -> bool:
        """Whether the pass grants this role's permissions."""
        return role <= (Role.OBSERVER if self.is_watch_only else self.role)

    @property
    def is_guest(self) -> bool:
        """Whether the holder is a *guest*: an untrusted site, to which the syncer applies extra
        limits.

        A pass that allows any name is never a guest's: its holder could evade the limits by
        switching names.
        """
        return self.name != ANYBODY and self.role < Role.TRUSTED

    def watch_only(self) -> Pass:
        """A pass that only allows watching, and can be given to others."""
        if self.is_watch_only:
            return self
        return replace(self, is_watch_only=True, seal=_hmac(self.seal, _WATCH_ONLY))

    @property
    def claim(self) -> str:
        """The pass without its seal."""
        return (
            f"{_signed_fields(self)}.{_WATCH_ONLY}" if self.is_watch_only else _signed_fields(self)
        )

    @property
    def text(self) -> str:
        """The complete pass as text. Keep it secret."""
        return f"{self.claim}.{self.seal}"

    @property
    def authorization(self) -> str:
        """The value of the `Authorization` header."""
        return _SCHEME + self.text

    def sign(self, body: bytes) -> str:
        """Sign a message. The syncer, and anybody with the same pass, can check the signature."""
        return hmac.new(self.seal.encode(), body, "sha256").hexdigest()


def issue(
    secret: Secret,
    name: str = ANYBODY,
    role: Role = Role.LEARNER,
    ends: int = 0,
    tokens: int = 0,
    learners: int = 0,
) -> Pass:
    """Make a pass. See `Pass` for the parameters."""
    if not _NAME.match(name):
        raise AccessError(
            f"{name!r} can't be a site's name: use 1 to 64 letters, digits, - and _, "
            "and * as a wildcard"
        )
    unsealed = Pass(name, role, int(1000 * time.time()), ends, tokens, learners, seal="")
    return replace(unsealed, seal=_hmac(secret.reveal(), _SEAL_PREFIX + _signed_fields(unsealed)))


def read_pass(text: str) -> Pass:
    """Parse a pass. Only the syncer can check whether it is valid."""
    found = _PASS.match(text)
    if found is None:
        raise AccessError("its pass is incomplete: copy the invite again")
    name, role, issued, ends, tokens, learners, watch_only, seal = found.groups()
    numbers = (int(issued), int(ends), int(tokens), int(learners))
    return Pass(name, Role[role.upper()], *numbers, seal, bool(watch_only))


def claimed(claim: str, secret: Secret) -> Pass | None:
    """Compute the pass for a claim, including its seal. None if the claim is malformed.

    Anybody can make a claim, so the caller still has to check that the sender knows the seal.
    """
    with_dummy_seal = f"{claim}.{'0' * 64}"
    if not _PASS.match(with_dummy_seal):
        return None
    found = read_pass(with_dummy_seal)
    seal = _hmac(secret.reveal(), _SEAL_PREFIX + _signed_fields(found))
    return replace(found, seal=_hmac(seal, _WATCH_ONLY) if found.is_watch_only else seal)


def presented(header: str, secret: Secret) -> Pass | None:
    """The pass in an `Authorization` header. None if it isn't a valid pass of this run."""
    scheme, text = header[: len(_SCHEME)], header[len(_SCHEME) :]
    if scheme != _SCHEME or not _PASS.match(text):
        return None
    claim, _, seal = text.rpartition(".")
    found = claimed(claim, secret)
    return found if found is not None and hmac.compare_digest(found.seal, seal) else None


def _signed_fields(pass_: Pass) -> str:
    """The text that a pass's seal signs: its name, role, issue time and limits."""
    numbers = (pass_.issued_ms, pass_.ends, pass_.tokens, pass_.learners)
    return ".".join(map(str, (pass_.name, pass_.role.name.lower(), *numbers)))


def _hmac(key: str, text: str) -> str:
    return hmac.new(key.encode(), text.encode(), "sha256").hexdigest()
