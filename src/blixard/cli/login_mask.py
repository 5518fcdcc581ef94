"""Keeps the dashboard's login cookie out of forwarded ports. Browsers send a host's cookies to all of its ports."""

from __future__ import annotations

import re

from blixard.protocol.transport.port_streams import ClientStream

_HEADER = b"\r\ncookie:"
_COOKIE_LINE = re.compile(rb"\r\n(?i:cookie):([^\r]*)")
_LOGIN = re.compile(rb"([:;] ?(?:__Host-)?blixard_login(?:_\d{1,5})?=)([^;]*)")
_KEPT_BYTES = 64
"""Enough of a cookie to tell whether it is a login."""


class LoginMask(ClientStream):
    """Overwrites the value of every login cookie that a client sends.

    A forwarded port carries any protocol, so this neither parses requests, nor delays bytes, nor changes their number.
    """

    def __init__(self, client: ClientStream) -> None:
        self._client = client
        self._context = b""
        """Stands for the earlier bytes, since a read may end anywhere in a header."""

    async def read(self) -> bytes:
        text = self._context + await self._client.read()
        masked = _COOKIE_LINE.sub(_mask_line, text)[len(self._context) :]
        self._context = _find_context(text)
        return masked

    async def write(self, data: bytes) -> None:
        await self._client.write(data)


def _mask_line(line: re.Match[bytes]) -> bytes:
    return _LOGIN.sub(lambda login: login[1] + b"x" * len(login[2]), line[0])


def _find_context(text: bytes) -> bytes:
    """Return a short text after which the next bytes are masked as they would be after ``text``."""
    if line := _COOKIE_LINE.match(text, max(text.rfind(b"\r"), 0)):
        last_cookie = line[1].rpartition(b";")[2]
        return _HEADER + last_cookie[:_KEPT_BYTES]
    return text[-len(_HEADER) :]
