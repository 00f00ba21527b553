"""Parses and validates everything that other machines report to `atoll up` and `atoll down`.

These answers come from files that any package in a training command can overwrite. So they are
untrusted input, like a request to a server. Each function returns a checked value, or raises
EngineError.

No answer can make this machine act outside the run. The name of a *part* (the syncer or a site)
must be a valid site name, a listed file must be below its folder, and a syncer is only started at
the place from which it was read. The places and the store that a syncer names are only claims,
until the user types them (`config/allowlist.py`).
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import msgspec

from atoll.common.protocol import AccessError
from atoll.common.protocol.invite import INVITE, Invite, invite_in
from atoll.common.protocol.passes import ANYBODY, Role, Secret, run_id
from atoll.core.wording import printable
from atoll.launcher.config.sites import SYNCER, is_site_name
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.node.part import Part, PartState, part_in

MAX_PARTS = 256
"""The most copies of a run's records that are read from one machine."""
_RUN_ID = re.compile(r"[0-9a-f]{16}")
_STAMP = re.compile(rf"({_RUN_ID.pattern})?-[0-9a-f]*")
"""A `Part.stamp`: the run's ID, and a hash of the configuration with which a part was started."""
_LISTED = re.compile(rb"([0-9]{1,15}) (-?[0-9]{1,11}(?:\.[0-9]*)?) (.+)", re.DOTALL)
"""A file in a listing: its size in bytes, the time of its last change, and its path."""
_DIGEST = re.compile(r"\\?([0-9a-f]{64}) ")
"""A line of `sha256sum`. It begins with a backslash if the file's name had to be escaped."""
_HOST_KEY = re.compile(r"(?:ssh|ecdsa|sk)-[a-z0-9@.-]+ [A-Za-z0-9+/]+=*")
_WRONG_SHAPE = (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError)


class PartFile(NamedTuple):
    """A file that a machine has listed. `path` is relative to the folder that was listed."""

    path: PurePosixPath
    num_bytes: int
    modified_s: float


class Leftover(NamedTuple):
    """A folder on a part's machine with files that were neither fetched nor deleted."""

    folder: str
    files: list[PartFile]


def _bad_answer(what: str, answer: object) -> EngineError:
    return EngineError(f"its answer isn't {what} ({ascii(answer)[:100]}): don't trust that machine")


@contextmanager
def parsing(what: str) -> Iterator[None]:
    """For code that walks through JSON from a machine, which may have any shape."""
    try:
        yield
    except EngineError:
        raise
    except _WRONG_SHAPE as error:
        raise _bad_answer(what, error) from None


def folders_in(text: str) -> dict[str, PartState]:
    """Parse the output of `list_parts` in `folders.sh`: four zero-terminated fields per part."""
    fields = text.split("\0")[:-1]
    if len(fields) % 4:
        raise _bad_answer("a list of parts", text)
    found = {}
    for start in range(0, len(fields), 4):
        name, stamp, exit_code_or_running, state_json = fields[start : start + 4]
        found[name] = PartState.of_folder(stamp, exit_code_or_running, state_json)
    return found


def copies_in(text: str) -> dict[str, bytes]:
    """Parse the output of `print_run_copies` in `folders.sh`. `copy_in` checks each copy."""
    fields = text.split("\0")[: 2 * MAX_PARTS]
    pairs = zip(fields[::2], fields[1::2], strict=False)
    return {name: copy.encode() for name, copy in pairs if is_site_name(name)}


def checked_states(states: Mapping[str, PartState]) -> dict[str, PartState]:
    """Sanitize the states that an engine has found, and drop those with invalid names."""
    checked = {}
    for name, (phase, stamp, why, node) in states.items():
        if is_site_name(name):
            known_stamp = stamp if _STAMP.fullmatch(stamp) else ""
            checked[name] = PartState(phase, known_stamp, printable(why), node)
    return checked


def files_in(listing: bytes) -> list[PartFile]:
    """Parse a listing from `find`, which has "SIZE TIME NAME" and a zero byte for each file."""
    files = {}
    for entry in listing.split(b"\0")[:-1]:
        found = _LISTED.fullmatch(entry)
        if found is None or not _stays_inside(found[3]):
            raise _bad_answer("a file in its folder", entry)
        path = PurePosixPath(os.fsdecode(found[3]))
        files[path] = PartFile(path, int(found[1]), float(found[2]))
    return sorted(files.values())


def _stays_inside(path: bytes) -> bool:
    """Whether a path is a plain relative one, which can't lead out of its folder."""
    is_short = len(path) < 1000  # deeper folders break `mkdir`, and then Git in the user's project
    return is_short and {b"", b".", b".."}.isdisjoint(path.split(b"/"))


def leftovers_in(answer: bytes) -> list[Leftover]:
    """Parse the output of `delete_part` in `deleting.sh`."""
    folder, _, listing = answer.partition(b"\0")
    files = files_in(listing)
    return [Leftover(printable(os.fsdecode(folder)), files)] if files else []


def digests_in(text: str, num_files: int) -> list[str]:
    """Parse the output of `sha256sum`, which must have a digest for each of `num_files` files."""
    lines = [_DIGEST.match(line) for line in text.split("\n")[:-1]]
    digests = [line[1] for line in lines if line]
    if len(digests) != num_files:
        raise _bad_answer("a digest of each file", text)
    return digests


def server_in(text: str) -> tuple[str, int]:
    """The server's address and port in `$SSH_CONNECTION`, safe to use in other sites' commands."""
    try:
        *_, host, port = text.split()
        address = ipaddress.ip_address(host.partition("%")[0])
        return str(address), int(port)
    except ValueError:
        raise _bad_answer("an address and a port", text) from None


def host_keys_in(text: str) -> set[str]:
    """The public keys in lines of `.pub` or `known_hosts` files, without names and comments."""
    plain = (line for line in text.splitlines() if not line.startswith(("@", "#")))
    return {key for line in plain for key in _HOST_KEY.findall(line)}


def syncer_in(raw: bytes, run: str) -> Part:
    """Parse the syncer's `part.json`, and check that it belongs to the run with the name `run`.

    The places and the store that the file names can't be checked here, and remain claims.
    """
    try:
        part = part_in(raw)
        invite = operators_invite(part)
        ids = {part.run_id, invite.run_id, run_id(Secret(part.files["keys/secret"]))}
    except (ValueError, KeyError, RecursionError, msgspec.MsgspecError, AccessError) as error:
        raise _bad_answer("a syncer's part.json", type(error).__name__) from None  # it has secrets
    is_ours = (part.run, invite.run, part.name) == (run, run, SYNCER)
    if not (is_ours and len(ids) == 1 and 0 <= part.port < 2**16):
        raise _bad_answer(f"the syncer of run {run!r}", (part.run, part.name))
    return part


def operators_invite(syncer: Part) -> Invite:
    """An invite with an operator's rights, signed with the secret in the syncer's part."""
    invite = invite_in(syncer.files[INVITE].encode(), Path(INVITE))
    return invite.with_pass(Secret(syncer.files["keys/secret"]), ANYBODY, Role.OPERATOR)
