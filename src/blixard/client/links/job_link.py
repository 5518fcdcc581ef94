"""A link for code that runs in a workflow. Requests travel as job calls, so it needs no network and no token."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import msgspec

from blixard.client.links.link import EventCursor, Link, Request
from blixard.domain.job_io.workflow_call import ChildRoute, WorkflowCall
from blixard.errors import InvalidRequest
from blixard.protocol.events import EventFilter, StreamEvent
from blixard.protocol.jobs.routes import BATCH, CANCEL, CANCEL_BATCH, JOB, SIGNAL

if TYPE_CHECKING:
    from blixard.protocol.transport.port_streams import ClientStream

R = TypeVar("R")
ROUTES = frozenset(route.name for route in (JOB, CANCEL, SIGNAL, BATCH, CANCEL_BATCH))
"""The routes that a workflow can use on its children. The server enforces this."""


class JobLink(Link):
    """Passes requests to ``ask``, which makes a job call and returns the reply as JSON."""

    max_poll_timeout = 0.0

    def __init__(self, ask: Callable[[WorkflowCall, object], bytes]) -> None:
        self._ask = ask

    async def open(self) -> None:
        """Do nothing: the job's channel is always open."""

    async def close(self) -> None:
        """Do nothing: the executor closes the job's channel."""

    async def send(self, request: Request[R]) -> R:
        route = request.route
        if route.name not in ROUTES:
            raise _unavailable_error(f"{route.method} {route.path}")
        (wanted,) = request.parameters.values()
        body = msgspec.Raw(msgspec.json.encode(request.body))
        reply = self._ask(WorkflowCall.REQUEST, ChildRoute(route.name, wanted, body))
        return msgspec.json.decode(reply, type=route.reply)

    async def put_blob(self, content: bytes | Path) -> str:
        del content
        raise _unavailable_error("uploading code or data")

    def read_blob(self, digest: str) -> AsyncIterator[bytes]:
        del digest
        raise _unavailable_error("downloading a blob")

    async def connect_port(self, client: ClientStream, sandbox: str, port: int) -> None:
        del client, sandbox, port
        raise _unavailable_error("connecting to a sandbox")

    def events(self, cursor: EventCursor, where: EventFilter, *, follow: bool) -> AsyncIterator[StreamEvent]:
        del cursor, where, follow
        raise _unavailable_error("the event stream")


def _unavailable_error(what: str) -> InvalidRequest:
    return InvalidRequest(
        f"{what} is not available inside a workflow",
        field="route",
        hint=(
            "a workflow can submit, await, cancel and signal its own children; for other operations, use a child job "
            "with a server address and a token"
        ),
    )
