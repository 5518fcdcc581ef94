"""Links to sandbox ports: a dedicated host name plus an encrypted, expiring access token (the proof)."""

from __future__ import annotations

import asyncio
import datetime as dt
import time
from urllib.parse import quote

import msgspec

from blixard.domain.network.address import is_loopback
from blixard.errors import ConfigError, NotSupportedHere, Unauthenticated
from blixard.protocol.ports import LOCAL_DOMAIN, PortLink, SandboxPort
lazy from blixard.core.services.control_plane import ControlPlane

PARAMETER = "blixard_link"
"""Name of the query parameter that carries the proof, and of the cookie that stores it."""
LINK_HINT = "create a link with box.url(PORT) or `blixard sandbox port NAME PORT --link`"
_PURPOSE = "port of a sandbox"


class LinkRecord(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a proof: the link's target and its expiry as a Unix timestamp.

    ``token`` is the digest of the API token that created the link, which is valid only as long as that token. It is
    empty if the link was created without a token.
    """

    namespace: str
    target: SandboxPort
    until: float
    token: str = ""


class PortLinks:
    """Creates and validates links.

    ``domain`` is a wildcard domain that resolves to this server. If it is empty, links use subdomains of ``localhost``
    and work only in local browsers. ``port`` is the server's port.
    """

    def __init__(self, plane: ControlPlane, domain: str, port: int, *, is_local: bool, has_tls: bool) -> None:
        self._plane = plane
        self._domain = domain
        self._port = port
        self._is_local = is_local
        self._has_tls = has_tls

    async def link(self, namespace: str, target: SandboxPort, seconds: float, host: str, digest: str) -> PortLink:
        """Create a link that expires after ``seconds``.

        ``host`` is the request's ``Host`` header, which is needed because the server's port may be forwarded.
        ``digest`` identifies the caller's API token.
        """
        until = time.time() + seconds
        ring = await asyncio.to_thread(self._plane.keys.ring)
        proof = ring.seal(msgspec.json.encode(LinkRecord(namespace, target, until, digest)), _PURPOSE)
        return PortLink(
            url=f"{self._origin(target, host)}/?{PARAMETER}={quote(proof, safe='')}",
            expires_at=dt.datetime.fromtimestamp(until, dt.UTC),
        )

    def _origin(self, target: SandboxPort, host: str) -> str:
        if self._domain:
            return f"https://{target.host(self._domain)}"
        name, _, port = host.rpartition(":")
        if not (is_loopback(name.strip("[]")) and port.isdecimal()):
            if not self._is_local:
                raise NotSupportedHere(
                    "this server has no domain configured for sandbox ports",
                    hint="set sandbox.domain, or forward the port: `blixard sandbox port`",
                )
            port = str(self._port)
        return f"{'https' if self._has_tls else 'http'}://{target.host(LOCAL_DOMAIN)}:{port}"

    async def open(self, proof: str, target: SandboxPort) -> LinkRecord:
        """Validate a proof and return its record.

        Raises ``Unauthenticated`` if it is invalid, expired or for another target. The caller checks its token.
        """
        try:
            content = await asyncio.to_thread(self._plane.keys.open, proof, _PURPOSE)
            record = msgspec.json.decode(content, type=LinkRecord)
        except ConfigError, msgspec.DecodeError:
            record = None
        if record is None or record.target != target:
            raise Unauthenticated("the link is not valid for this address", hint=LINK_HINT)
        if record.until < time.time():
            raise Unauthenticated("the link has expired", hint=LINK_HINT)
        return record
