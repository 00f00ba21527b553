"""TLS: handshakes in memory between client and server, and which ones must fail."""

from __future__ import annotations

import ssl
from contextlib import nullcontext
from pathlib import Path
from typing import Any, cast

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from atoll.common.protocol import AccessError
from atoll.common.protocol.tls import (
    Credentials,
    client_context,
    make_certificate,
    server_context,
    write_credentials,
)

HOSTS = ["syncer.example.org", "127.0.0.1", "::1"]


class Wire:
    """Both ends of a TLS connection, joined by memory."""

    def __init__(self, server: ssl.SSLContext, client: ssl.SSLContext, host: str) -> None:
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.client = client.wrap_bio(to_client, to_server, server_hostname=host)
        self.server = server.wrap_bio(to_server, to_client, server_side=True)

    def shake_hands(self) -> None:
        waiting = [self.client, self.server]
        for _ in range(10):
            for end in list(waiting):
                try:
                    end.do_handshake()
                    waiting.remove(end)
                except ssl.SSLWantReadError:
                    continue
            if not waiting:
                return
        raise AssertionError("the handshake does not end")


def server_of(directory: Path, made: Credentials) -> ssl.SSLContext:
    certificate, key = directory / "server.pem", directory / "server.key"
    write_credentials(made, certificate, key)
    return server_context(certificate, key)


@pytest.mark.parametrize("host", HOSTS)
def test_a_learner_with_the_invite_gets_through(tmp_path: Path, host: str) -> None:
    made = make_certificate("reef", HOSTS)
    wire = Wire(server_of(tmp_path, made), client_context(made.certificate_pem), host)
    wire.shake_hands()
    assert wire.client.version() == "TLSv1.3"
    wire.client.write(b"hello")
    assert wire.server.read() == b"hello"


@pytest.mark.parametrize("host", ["other.example.org", "127.0.0.2", "example.org"])
def test_a_syncer_can_move_to_a_host_that_its_certificate_does_not_name(
    tmp_path: Path, host: str
) -> None:
    made = make_certificate("reef", HOSTS)
    Wire(server_of(tmp_path, made), client_context(made.certificate_pem), host).shake_hands()


def test_another_runs_certificate_is_refused_even_under_the_same_name(tmp_path: Path) -> None:
    client = client_context(make_certificate("reef", HOSTS).certificate_pem)
    with pytest.raises(ssl.SSLCertVerificationError):
        Wire(server_of(tmp_path, make_certificate("reef", HOSTS)), client, HOSTS[0]).shake_hands()


def test_a_certificate_cannot_sign_others(tmp_path: Path) -> None:
    """Somebody with the key of a run could otherwise pose as any other host."""
    made = make_certificate("reef", HOSTS)
    signer = x509.load_pem_x509_certificate(made.certificate_pem.encode())
    signer_key = serialization.load_pem_private_key(made.key_pem.encode(), None)
    other = make_certificate("reef", ["other.example.org"])
    leaf = x509.load_pem_x509_certificate(other.certificate_pem.encode())
    names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    number, begin, end = leaf.serial_number, leaf.not_valid_before_utc, leaf.not_valid_after_utc
    who = (signer.subject, leaf.subject, leaf.public_key(), number, begin, end)
    builder = x509.CertificateBuilder(*who).add_extension(names, critical=False)
    signed = builder.sign(cast(Any, signer_key), hashes.SHA256())
    chain = signed.public_bytes(serialization.Encoding.PEM).decode() + made.certificate_pem
    server = server_of(tmp_path, Credentials(chain, other.key_pem))
    with pytest.raises(ssl.SSLCertVerificationError):
        Wire(server, client_context(made.certificate_pem), "other.example.org").shake_hands()


def test_an_expired_certificate_is_refused(tmp_path: Path) -> None:
    old = make_certificate("reef", HOSTS, valid_days=0)
    with pytest.raises(ssl.SSLCertVerificationError, match="expired"):
        Wire(server_of(tmp_path, old), client_context(old.certificate_pem), HOSTS[0]).shake_hands()


def test_tls_1_2_is_the_oldest_version(tmp_path: Path) -> None:
    made = make_certificate("reef" * 30, HOSTS)  # longer than a certificate's name may be
    server, client = server_of(tmp_path, made), client_context(made.certificate_pem)
    assert server.minimum_version == client.minimum_version == ssl.TLSVersion.TLSv1_2
    client.maximum_version = ssl.TLSVersion.TLSv1_2
    wire = Wire(server, client, HOSTS[0])
    wire.shake_hands()
    assert wire.client.version() == "TLSv1.2"


@pytest.mark.parametrize(
    ("curve", "is_taken"),
    [("", True), ("prime256v1", True), ("secp384r1", False), ("secp521r1", False)],
    ids=["as the library comes", "as under FIPS", "P-384", "P-521"],
)
def test_a_stranger_cannot_choose_an_expensive_curve(
    tmp_path: Path, curve: str, is_taken: bool
) -> None:
    stranger = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    stranger.check_hostname, stranger.verify_mode = False, ssl.CERT_NONE
    if curve:
        stranger.set_ecdh_curve(curve)
    wire = Wire(server_of(tmp_path, make_certificate("reef", HOSTS)), stranger, HOSTS[0])
    with nullcontext() if is_taken else pytest.raises(ssl.SSLError, match="NO_SUITABLE_KEY_SHARE"):
        wire.shake_hands()


def test_keys_are_private_on_disk_and_in_a_repr(tmp_path: Path) -> None:
    made = make_certificate("reef", HOSTS)
    certificate, key = tmp_path / "server.pem", tmp_path / "server.key"
    write_credentials(made, certificate, key)
    assert key.stat().st_mode & 0o777 == 0o600
    assert "PRIVATE" not in repr(made)
    with pytest.raises(AccessError, match="already exists"):
        write_credentials(made, certificate, key)
    key.chmod(0o644)
    with pytest.raises(AccessError, match=r"chmod 600 .*server\.key"):
        server_context(certificate, key)


def test_unusable_keys_and_hosts_are_refused_with_the_reason(tmp_path: Path) -> None:
    with pytest.raises(AccessError, match="at least one host"):
        make_certificate("reef", [])
    with pytest.raises(AccessError, match="isn't an IP address or a host name"):
        make_certificate("reef", ["https://syncer"])
    with pytest.raises(AccessError, match="copy the invite again"):
        client_context("nonsense")
    with pytest.raises(AccessError, match="atoll init"):
        server_context(tmp_path / "none", tmp_path / "none")


def test_syncer_sends_no_session_tickets(tmp_path: Path) -> None:
    """They race with the first request of a client that reads and writes in different threads."""
    made = make_certificate("reef", HOSTS)
    wire = Wire(server_of(tmp_path, made), client_context(made.certificate_pem), HOSTS[0])
    wire.shake_hands()
    wire.server.write(b"hello")
    assert wire.client.read() == b"hello"
    assert wire.client.session is None or not wire.client.session.has_ticket
