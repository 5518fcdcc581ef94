"""Tokens that are read from files, which may be replaced while a process runs."""

from __future__ import annotations

import contextlib
import re
from http import HTTPStatus
from pathlib import Path

import msgspec

from blixard.errors import ConfigError
from blixard.protocol.transport.connections import HttpRequest, HttpResponse, NotConnected, Transport

MAX_FILE_BYTES = 1024
_TOKEN = re.compile(rb"blx_[\w-]{43,256}")
"""Tokens are stored with a fast hash, so none may be shorter than a generated one."""


def read_token_file(path: Path) -> str:
    """Return the token in a file. Raises ``ConfigError``, whose message never contains the file's content."""
    hint = "write the output of `blixard token generate` or `blixard token create` to this file"
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES).strip()
    except OSError as error:
        raise ConfigError(f"the token file {path} cannot be read: {error.strerror}", hint=hint) from None
    if not _TOKEN.fullmatch(content):
        raise ConfigError(f"{path} does not contain a token: expected blx_ and at least 43 characters", hint=hint)
    return content.decode()


class TokenFileTransport:
    """Authenticates requests with the token in a file, and rereads the file when the server rejects the token."""

    def __init__(self, transport: Transport, path: Path) -> None:
        self._transport = transport
        self._path = path
        self._token = read_token_file(path)

    async def send(self, request: HttpRequest) -> HttpResponse:
        sent = self._token
        response = await self._transport.send(self._authorize(request))
        if response.status != HTTPStatus.UNAUTHORIZED:
            return response
        with contextlib.suppress(ConfigError):  # The caller reports the rejection instead.
            self._token = read_token_file(self._path)
        if self._token == sent:
            return response
        await response.close()
        if not isinstance(request.body, bytes | None):  # Only the caller can restart a stream.
            raise NotConnected(f"the token in {self._path} was replaced during an upload", hint="retry the upload")
        return await self._transport.send(self._authorize(request))

    async def close(self) -> None:
        await self._transport.close()

    def _authorize(self, request: HttpRequest) -> HttpRequest:
        return msgspec.structs.replace(request, headers={**request.headers, "Authorization": f"Bearer {self._token}"})
