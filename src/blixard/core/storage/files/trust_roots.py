"""A substitute for the CA certificates that obstore demands even if it never uses TLS."""

from __future__ import annotations

import contextlib
import datetime as dt
import os
import tempfile
from collections.abc import Iterator

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


@contextlib.contextmanager
def placeholder_certificates() -> Iterator[None]:
    """Let obstore create a client during the block that trusts no TLS server.

    Passing the certificate as a client option would discard the options from the environment, such as
    ``AWS_ALLOW_HTTP``.
    """
    original = os.environ.get("SSL_CERT_FILE")
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(_make_unusable_root())
        os.environ["SSL_CERT_FILE"] = file.name
        try:
            yield
        finally:
            if original is None:
                del os.environ["SSL_CERT_FILE"]
            else:
                os.environ["SSL_CERT_FILE"] = original


def _make_unusable_root() -> bytes:
    """Return a root certificate in PEM format. Its key is discarded, so trusting it makes no server trusted."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=unusable")
    epoch = dt.datetime.fromtimestamp(0, dt.UTC)
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    certificate = builder.serial_number(1).not_valid_before(epoch).not_valid_after(epoch).sign(key, hashes.SHA256())
    return certificate.public_bytes(serialization.Encoding.PEM)
