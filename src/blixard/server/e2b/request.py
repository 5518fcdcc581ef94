"""The request object passed to E2B handlers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar
from urllib.parse import parse_qsl

import msgspec

from blixard.client.links.link import Link
from blixard.client.sandboxes import SandboxCalls
from blixard.domain.rules.limits import MIB
from blixard.errors import InvalidRequest
from blixard.protocol.routes import JSON
from blixard.server.api.http.asgi import HTTPScope, Receive
from blixard.server.api.http.bodies import check_media_type, decode, read_body
from blixard.server.api.http.headers import get_header
from blixard.server.api.operation import get_exchange

T = TypeVar("T")
MAX_BODY_BYTES = 16 * MIB
BODY_HINT = "send smaller requests; upload large data with files.write() and read it from that file"
WAIT_SECONDS = 20.0
"""Maximum wait for output in one call, so that disconnected clients are detected."""


def parse_query(scope: HTTPScope) -> dict[str, str]:
    """Return the query parameters. Raises ``InvalidRequest``."""
    try:
        return dict(parse_qsl(scope["query_string"].decode("ascii"), keep_blank_values=True, errors="strict"))
    except ValueError as error:
        raise InvalidRequest(f"invalid query string: {error}") from None


class E2bRequest(msgspec.Struct, frozen=True):
    """A request from an E2B client.

    ``sandbox`` is empty for control API requests. ``digest`` is the API key's digest, if the request presented one.
    """

    scope: HTTPScope
    receive: Receive
    link: Link
    sandbox: str = ""
    digest: str = ""
    directory: str = ""
    """The working directory of the sandbox's template, if it has one."""

    @property
    def sandboxes(self) -> SandboxCalls:
        return SandboxCalls(self.link)

    def header(self, name: str) -> str:
        return get_header(self.scope, name)

    @property
    def query(self) -> dict[str, str]:
        return parse_query(self.scope)

    async def read(self, kind: type[T]) -> T:
        """Decode the JSON body. Raises ``WrongMediaType`` for any other format."""
        body = await read_body(self.scope, self.receive, MAX_BODY_BYTES, hint=BODY_HINT)
        if body:
            check_media_type(self.scope, (JSON,))
        return decode(msgspec.json.Decoder(kind), body or b"{}")

    @property
    def is_stopping(self) -> bool:
        """Whether the server is shutting down, in which case streams must end."""
        return get_exchange(self.scope).waits.is_stopping

    async def wait(self, poll: Callable[[float], Awaitable[T]], seconds: float = WAIT_SECONDS) -> T:
        """Await ``poll(seconds)``, returning early on shutdown. Raises ``ClientDisconnected`` if the client
        disconnects.
        """
        return await get_exchange(self.scope).waits.run(self.receive, poll, seconds)
