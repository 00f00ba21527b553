"""The invite file: it is private, never overwrites another one, and errors name the fix."""

from __future__ import annotations

import errno
import json
import os
from pathlib import Path

import pytest

from atoll.common.protocol import AccessError
from atoll.common.protocol.addresses import (
    Address,
    is_loopback,
    parse_address,
    refuse_plain_listener,
)
from atoll.common.protocol.invite import Invite, invite_to, read_invite, write_invite
from atoll.common.protocol.passes import new_secret

FAR = (Address("syncer.example.org", 7777), Address("2001:db8::1", 7777))


def invite() -> Invite:
    return invite_to("reef", FAR, "-----BEGIN CERTIFICATE-----\n", new_secret())


def test_written_invite_reads_back_equal(tmp_path: Path) -> None:
    path, written = tmp_path / "run.invite", invite()
    write_invite(path, written)
    assert read_invite(path) == written
    assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("umask", [0o000, 0o077, 0o277])
def test_the_mode_does_not_depend_on_the_umask(tmp_path: Path, umask: int) -> None:
    before = os.umask(umask)
    try:
        write_invite(tmp_path / "run.invite", invite())
    finally:
        os.umask(before)
    assert (tmp_path / "run.invite").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o601, 0o666])
def test_an_invite_that_others_can_read_is_refused_with_the_fix(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "run.invite"
    write_invite(path, invite())
    path.chmod(mode)
    with pytest.raises(AccessError, match=f"chmod 600 {path}"):
        read_invite(path)
    path.chmod(0o400)
    read_invite(path)


def test_nothing_is_overwritten(tmp_path: Path) -> None:
    path, first = tmp_path / "run.invite", invite()
    write_invite(path, first)
    with pytest.raises(AccessError, match="already exists"):
        write_invite(path, invite())
    assert read_invite(path) == first


def test_the_pass_is_not_in_a_repr() -> None:
    shown = invite()
    assert shown.pass_.seal not in repr(shown) + str(shown)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"format": 2}, "format 2"),
        ({"extra": 1}, "isn't an invite"),
        ({"addresses": []}, "no address"),
        ({"addresses": ["syncer"]}, "host:port"),
        ({"pass": "short"}, "pass is incomplete"),
        ({"ca_pem": ""}, "no certificate for syncer"),
        ({"run": ""}, "doesn't name a run"),
        ({"run": 5}, "isn't an invite"),
    ],
)
def test_a_bad_invite_is_refused_and_its_pass_not_shown(
    tmp_path: Path, change: dict[str, object], message: str
) -> None:
    good, bad, written = tmp_path / "good", tmp_path / "bad", invite()
    write_invite(good, written)
    bad.write_text(json.dumps(json.loads(good.read_text()) | change))
    bad.chmod(0o600)
    with pytest.raises(AccessError, match=message) as caught:
        read_invite(bad)
    assert written.pass_.seal not in str(caught.value)
    assert caught.value.__cause__ is None


def test_missing_or_invalid_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(AccessError, match=r"/none doesn't exist: pass the run\.invite"):
        read_invite(tmp_path / "none")
    large = tmp_path / "large"
    large.touch(0o600)
    os.truncate(large, 2 << 20)
    with pytest.raises(AccessError, match="too large"):
        read_invite(large)


def test_other_file_is_refused_with_what_it_is(tmp_path: Path) -> None:
    run_file, notes = tmp_path / "reef.toml", tmp_path / "notes"
    for path in (run_file, notes):
        path.write_text('[run]\nrun = "reef"\n')
    with pytest.raises(AccessError, match=r"isn't an invite: copy run\.invite again"):
        read_invite(run_file)
    write_invite(tmp_path / "run.invite", invite())
    for path in (run_file, notes):
        with pytest.raises(AccessError, match=rf"isn't an invite: use {tmp_path}/run\.invite$"):
            read_invite(path)


def test_invite_without_certificate_only_works_on_loopback() -> None:
    here = (Address("127.0.0.1", 7777), Address("localhost", 1))
    near = invite_to("reef", here, "", new_secret())
    assert not near.has_tls and invite().has_tls


@pytest.mark.parametrize("text", ["a:1", "10.0.0.1:65535", "[::1]:80", "syncer.example.org:7777"])
def test_addresses_are_parsed(text: str) -> None:
    assert str(parse_address(text)) == text


@pytest.mark.parametrize(
    "text",
    ["", "a", "a:", ":1", "a:0", "a:65536", "::1:80", "https://a:1", "a b:1", "a:1\n", "[x]:1"],
)
def test_invalid_address_is_refused(text: str) -> None:
    with pytest.raises(AccessError):
        parse_address(text)


def test_listening_without_tls_is_only_allowed_on_loopback() -> None:
    for host in ("127.0.0.1", "127.8.8.8", "::1", "localhost", "LOCALHOST"):
        assert is_loopback(host)
        refuse_plain_listener(host)
    for host in ("0.0.0.0", "::", "10.0.0.1", "localhost.example.org", "syncer"):
        with pytest.raises(AccessError, match="without TLS"):
            refuse_plain_listener(host)


def test_full_disk_leaves_no_empty_invite(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(AccessError, match="No space left"):
        write_invite(tmp_path / "run.invite", invite())
    assert not [*tmp_path.iterdir()]
