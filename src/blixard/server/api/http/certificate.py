"""The server's TLS certificate and key, reloaded when their files change."""

from __future__ import annotations

import datetime as dt
import os
import ssl
from pathlib import Path
from typing import NamedTuple

lazy from cryptography import x509

from blixard.errors import ConfigError
from blixard.protocol.transport.node_transport import NODE_NAME
from blixard.telemetry import Logger

_log = Logger("server")


class Validity(NamedTuple):
    start: dt.datetime
    end: dt.datetime


class Certificate:
    """The certificate for new connections. If a reload fails, the previous certificate stays in use."""

    def __init__(self, certificate: Path, key: Path, *, for_nodes: Certificate | None = None) -> None:
        """Load the files, or raise ``ConfigError``. ``for_nodes`` is presented to cluster nodes that request it."""
        self._named_contexts = {} if for_nodes is None else {NODE_NAME: for_nodes.context}
        self.files = certificate, key
        self._seen = self._stat_files()
        self._context = self._read()
        self.validity = _read_validity(certificate)

    @property
    def context(self) -> ssl.SSLContext:
        return self._context

    def install_on(self, context: ssl.SSLContext) -> None:
        """Make a listening context present the most recently loaded certificate on each new connection."""

        def sni_callback(connection: ssl.SSLObject, name: str | None, context: ssl.SSLContext) -> None:
            del context
            connection.context = self._named_contexts.get(name or "", self._context)

        context.sni_callback = sni_callback

    def renew(self, *, force: bool = False) -> None:
        """Reload the files if they have changed, or unconditionally if ``force`` is true."""
        stamps = self._stat_files()
        if stamps == self._seen and not force:
            return
        self._seen = stamps
        try:
            self._context = self._read()
        except ConfigError as error:
            _log.warning(
                "failed to reload the certificate; keeping the previous one", reason=error.message, hint=error.hint
            )
        else:
            self.validity = _read_validity(self.files[0])
            _log.info("certificate reloaded", file=str(self.files[0]))

    def _stat_files(self) -> list[tuple[int, int, int] | None]:
        return [_stamp(path) for path in self.files]

    def _read(self) -> ssl.SSLContext:
        for name, path in zip(("tls_certificate", "tls_key"), self.files, strict=True):
            if not os.access(path, os.R_OK):
                raise ConfigError(f"server.{name}: {path} is missing or cannot be read", hint="provide a PEM file")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        try:
            context.load_cert_chain(*self.files)
        except (ssl.SSLError, OSError) as error:
            raise ConfigError(
                "server.tls_certificate and server.tls_key cannot be used together: "
                f"{getattr(error, 'reason', None) or error}",
                hint="both must be PEM files, and the key must match the certificate and have no password",
            ) from error
        return context


def _read_validity(path: Path) -> Validity | None:
    """Return the validity of the chain's certificate that expires first, or None if only OpenSSL can parse the file."""
    try:
        first = min(x509.load_pem_x509_certificates(path.read_bytes()), key=lambda each: each.not_valid_after_utc)
    except (OSError, ValueError, x509.InvalidVersion) as error:
        _log.warning("cannot read when the certificate expires, so no alert will announce it", reason=str(error))
        return None
    return Validity(first.not_valid_before_utc, first.not_valid_after_utc)


def _stamp(path: Path) -> tuple[int, int, int] | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns
