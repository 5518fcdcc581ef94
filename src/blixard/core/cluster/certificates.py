"""The cluster's private certificate authority (CA): one root, created by ``init``, signs a certificate per node.

Nodes trust only this CA, so a public CA cannot vouch for an impostor. Every node has the CA key and can admit new
nodes, even if the first node is permanently lost.
"""

from __future__ import annotations

import datetime as dt
import hashlib
import hmac
import ipaddress
from collections.abc import Sequence
from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from blixard.core.cluster.addresses import certificate_hosts
from blixard.core.cluster.identity import ClusterIdentity
from blixard.core.services.views import to_datetime
from blixard.domain.clock import Clock
from blixard.errors import ConfigError, InvalidRequest
from blixard.system.filesystem import remove_group_access, write_private
from blixard.telemetry import Logger

VALID_FOR = dt.timedelta(days=3650)
"""Validity period of the CA and its certificates. No certificate outlives the CA."""
BACKDATED = dt.timedelta(days=2)
"""How far certificates are backdated, to tolerate hosts whose clocks are behind."""
MAX_PEM_BYTES = 16 * 1024


class Authority(msgspec.Struct, frozen=True, kw_only=True):
    """The root certificate and its private key, in PEM format. ``repr`` hides both."""

    certificate: str
    key: str

    def __repr__(self) -> str:
        return "Authority(…)"


def make_authority(cluster_name: str, cluster_id: str, now: dt.datetime) -> Authority:
    """Create a CA for a cluster."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name(
        [
            x509.NameAttribute(NameOID.COMMON_NAME, f"Blixard cluster {cluster_name}"[:64]),
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_id[:64]),
        ]
    )
    certificate = (
        _certificate_builder(name, name, key.public_key(), now)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs=True), critical=True)
        .sign(key, hashes.SHA256())
    )
    return Authority(certificate=_certificate_to_pem(certificate), key=_key_to_pem(key))


def load_authority(certificate: Path, key: Path, now: dt.datetime) -> Authority:
    """Read a CA that the operator provides. Raises ``ConfigError`` if nodes could not use it."""
    try:
        root, private = x509.load_pem_x509_certificate(certificate.read_bytes()), _load_key(key.read_text())
        root.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
        if not root.extensions.get_extension_for_class(x509.BasicConstraints).value.ca or root.issuer != root.subject:
            reason = "the certificate is not that of a root CA"
        elif root.public_key() != private.public_key():
            reason = "the key does not match the certificate"
        elif root.not_valid_after_utc <= now:
            reason = "the certificate has expired"
        else:
            return Authority(certificate=_certificate_to_pem(root), key=_key_to_pem(private))
    except (OSError, TypeError, ValueError, x509.ExtensionNotFound) as error:
        reason = str(error)
    raise ConfigError(
        f"cluster.ca_certificate and cluster.ca_key cannot be used: {reason}",
        hint="create a CA: openssl req -x509 -newkey rsa:3072 -nodes -days 3650 -subj /CN=blixard "
        "-addext keyUsage=keyCertSign -out ca.crt -keyout ca.key",
    )


def derive_secret(authority: Authority, purpose: str) -> str:
    """Return a secret that only the holders of the CA's key can compute."""
    return hmac.new(authority.key.encode(), f"blixard {purpose}".encode(), "sha256").hexdigest()


def make_key() -> str:
    """Generate a private key for a node, in PEM format."""
    return _key_to_pem(ec.generate_private_key(ec.SECP256R1()))


def make_csr(key: str) -> str:
    """Return a certificate signing request (CSR), which proves possession of the key without revealing it."""
    private = _load_key(key)
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    return builder.sign(private, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def key_digest(request: str) -> str:
    """Return the SHA-256 of a CSR's public key. Raises ``InvalidRequest`` if the CSR or its signature is invalid."""
    public = _parse_csr(request).public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return hashlib.sha256(public).hexdigest()


def sign_node(authority: Authority, request: str, node_id: int, hosts: Sequence[str], now: dt.datetime) -> str:
    """Issue a PEM certificate for a node's host names and addresses. Only the public key is taken from the CSR.

    Raises ``InvalidRequest`` if the CSR or its signature is invalid.
    """
    issuer = x509.load_pem_x509_certificate(authority.certificate.encode())
    issuer_key = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"Blixard node {node_id}")])
    certificate = (
        _certificate_builder(name, issuer.subject, _parse_csr(request), now, latest=issuer.not_valid_after_utc)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs=False), critical=True)
        .add_extension(
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False
        )
        .add_extension(
            x509.SubjectAlternativeName([_general_name(host) for host in dict.fromkeys(hosts)]), critical=False
        )
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer_key), critical=False)
        .sign(_load_key(authority.key), hashes.SHA256())
    )
    return _certificate_to_pem(certificate)


def has_authority_key_id(certificate: str) -> bool:
    """Return whether a PEM certificate has an Authority Key Identifier, which Python 3.13 and later require.

    Raises ``ValueError`` if the certificate is malformed.
    """
    extensions = x509.load_pem_x509_certificate(certificate.encode()).extensions
    return any(isinstance(extension.value, x509.AuthorityKeyIdentifier) for extension in extensions)


def fingerprint(certificate: str) -> str:
    """Return a PEM certificate's SHA-256 fingerprint, which join tokens use to pin the CA.

    Raises ``InvalidRequest`` if the certificate is malformed.
    """
    try:
        return x509.load_pem_x509_certificate(certificate.encode()).fingerprint(hashes.SHA256()).hex()
    except ValueError as error:
        raise InvalidRequest(f"the node returned an invalid certificate: {error}") from error


Key = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
PublicKey = ec.EllipticCurvePublicKey


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: PublicKey, now: dt.datetime, latest: dt.datetime | None = None
) -> x509.CertificateBuilder:
    until = now + VALID_FOR
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATED)
        .not_valid_after(min(until, latest or until))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _key_usage(*, signs: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs,
        key_cert_sign=signs,
        crl_sign=signs,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _parse_csr(request: str) -> PublicKey:
    if len(request) > MAX_PEM_BYTES:
        raise InvalidRequest(f"request is longer than {MAX_PEM_BYTES} bytes", field="request")
    try:
        found = x509.load_pem_x509_csr(request.encode())
        is_valid = found.is_signature_valid
        public = found.public_key()
    except (ValueError, InvalidSignature) as error:
        raise InvalidRequest(f"request is not a valid certificate signing request: {error}", field="request") from error
    if not is_valid or not isinstance(public, ec.EllipticCurvePublicKey):
        raise InvalidRequest("request is not self-signed with an elliptic-curve key", field="request")
    return public


def _load_key(key: str) -> Key:
    loaded = serialization.load_pem_private_key(key.encode(), password=None)
    if not isinstance(loaded, Key):
        raise TypeError("the key is neither ECDSA nor RSA")
    return loaded


def _key_to_pem(key: Key) -> str:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ).decode()


def _certificate_to_pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


_log = Logger("blixard.cluster")


def _has_names(certificate: str, names: Sequence[str]) -> bool:
    extensions = x509.load_pem_x509_certificate(certificate.encode()).extensions
    listed = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return all(_general_name(name) in listed for name in names)


def renew_certificate(identity: ClusterIdentity, data_dir: Path, clock: Clock, names: Sequence[str] = ()) -> None:
    """Reissue the node's certificate if it lacks one of ``names`` or an Authority Key Identifier.

    Call this before anything reads the certificate. The node keeps its key, and its peers accept both certificates. On
    error, a warning is logged and the old certificate stays in place.
    """
    tls = identity.tls
    if tls is None:
        return
    certificate = data_dir / tls.certificate
    for key in (tls.key, tls.authority_key):
        remove_group_access(data_dir / key)
    try:
        if has_authority_key_id(current := certificate.read_text()) and _has_names(current, names):
            return
        authority = Authority(
            certificate=(data_dir / tls.authority).read_text(), key=(data_dir / tls.authority_key).read_text()
        )
        request = make_csr((data_dir / tls.key).read_text())
        hosts = [*certificate_hosts(identity.local_node), *names]
        renewed = sign_node(authority, request, identity.node_id, hosts, to_datetime(clock.now()))
        write_private(certificate, renewed.encode())
    except (OSError, ValueError) as error:
        _log.warning("could not renew the node's certificate; some clients will reject it", error=str(error))
