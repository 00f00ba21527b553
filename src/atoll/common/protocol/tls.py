"""Creates a run's self-signed TLS certificate, and the TLS contexts of the syncer and its clients.

Each run has one certificate, which its invites contain. Clients trust only this certificate, and
require TLS 1.2 or newer. Verification can't be turned off. The certificate can't sign others, so
only a server with the run's key is accepted. Checking its host name would add nothing, and would
keep the syncer from moving to another address.
"""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from atoll.common.protocol import AccessError
from atoll.common.protocol.addresses import as_ip_or_name
from atoll.common.protocol.private import refuse_if_open, write_private

if TYPE_CHECKING:  # a trainer's process needs `client_context`, and may have an old cryptography
    from cryptography import x509

VALID_DAYS = 825
CLOCK_SKEW = timedelta(days=1)
"""A new certificate is backdated by this much, for clients whose clocks are behind."""
CURVE = "prime256v1"
"""The only curve allowed for key exchange. Otherwise an attacker could choose P-384, which costs
the syncer ten times as much CPU time. All clients support this curve. X25519 isn't faster, and FIPS
forbids it.
"""
LONGEST_COMMON_NAME = 64


@dataclass(frozen=True)
class Credentials:
    """A certificate and its key, both as PEM. A `repr` doesn't show the key."""

    certificate_pem: str
    key_pem: str = field(repr=False)


def make_certificate(run: str, hosts: Sequence[str], valid_days: int = VALID_DAYS) -> Credentials:
    """Make a self-signed certificate for a run. `hosts` is for browsers and Prometheus."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

    if not hosts:
        raise AccessError("a certificate needs at least one host name or IP address")
    names = x509.SubjectAlternativeName([_general_name(host) for host in hosts])
    name = x509.Name(
        [x509.NameAttribute(NameOID.COMMON_NAME, f"atoll run {run}"[:LONGEST_COMMON_NAME])]
    )
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(now + timedelta(days=valid_days))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(names, critical=False)
        .sign(key, hashes.SHA256())
    )
    key_pem = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    certificate_pem = certificate.public_bytes(serialization.Encoding.PEM)
    return Credentials(certificate_pem.decode(), key_pem.decode())


def write_credentials(credentials: Credentials, certificate: Path, key: Path) -> None:
    """Write a certificate and its key to new files that only the owner can read."""
    write_private(key, credentials.key_pem.encode())
    write_private(certificate, credentials.certificate_pem.encode())


class ServerContext(ssl.SSLContext):
    """A TLS context that remembers the paths of its certificate and key (`files`), so that a merger
    process can create an equal context.
    """

    files: tuple[str, str]


def server_context(certificate: Path, key: Path) -> ServerContext:
    """The syncer's TLS context. Raises AccessError if others can read the key file."""
    context = ServerContext(ssl.PROTOCOL_TLS_SERVER)
    context.files = (str(certificate.absolute()), str(key.absolute()))
    # Clients never resume sessions. A ticket would arrive just while a WebSocket client sends its
    # request from another thread, and that race hung about one in 200 connections of a busy client.
    context.num_tickets = 0
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ecdh_curve(CURVE)
    try:
        refuse_if_open(key, key.stat())
        context.load_cert_chain(certificate, key)
    except OSError as error:
        raise AccessError(
            f"can't use certificate {certificate} with key {key}: {error}; make new ones with "
            "`atoll init`"
        ) from error
    return context


def client_context(ca_pem: str, alpn_protocol: str = "") -> ssl.SSLContext:
    """A TLS context for a client that trusts only this certificate.

    The server can read `alpn_protocol` before the handshake. Connections for tiles use it to name
    their lane (`constants.LANE`).
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if alpn_protocol:
        context.set_alpn_protocols(["http/1.1", alpn_protocol])
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ecdh_curve(CURVE)  # offering another curve first would cost a round trip
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    try:
        context.load_verify_locations(cadata=ca_pem)
    except (ssl.SSLError, ValueError) as error:
        raise AccessError(
            f"can't read the certificate in the invite: {error}; copy the invite again"
        ) from error
    context.check_hostname = False
    assert context.verify_mode is ssl.CERT_REQUIRED
    return context


def _general_name(host: str) -> x509.GeneralName:
    from cryptography import x509

    parsed = as_ip_or_name(host)
    return x509.DNSName(parsed) if isinstance(parsed, str) else x509.IPAddress(parsed)
