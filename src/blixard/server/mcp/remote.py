"""MCP over HTTP. Each combination of token, namespace and URL options gets its own set of tools."""

from __future__ import annotations

import base64
import itertools
import secrets
import threading
from collections import Counter
from collections.abc import Mapping
from contextvars import ContextVar
from pathlib import Path
from typing import Literal

import msgspec

from blixard.client.blocking import Client
from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.domain.identifiers.ids import check_id
from blixard.domain.payload import FunctionPayload
from blixard.domain.spec import DEFAULT_QUEUE
from blixard.errors import LimitExceeded
from blixard.protocol.boxes import DEFAULT_IDLE_SECONDS
from blixard.protocol.transport.value_count import check_value_count
from blixard.sdk.options import JobOptions, OptionArguments
from blixard.server.mcp.limits import AgentLimits
from blixard.server.mcp.messages import HEADER_MISMATCH, VERSION_FIELD, Incoming, Object
from blixard.server.mcp.server import McpServer, Send, invalid_request_reply
from blixard.server.mcp.tools import Toolset

MAX_AGENTS = 64
"""Maximum number of agents.

Beyond it, the least recently used idle agent of the namespace with the most agents loses its sessions, but never its
sandboxes.
"""
RESERVED_PER_NAMESPACE = 4
"""Number of agents guaranteed to each namespace, even beyond ``MAX_AGENTS``."""
MAX_SESSIONS = 64
"""Maximum number of sessions per agent. Beyond it the oldest is closed, and its client starts a new one."""
NAMED_BY = {"tools/call": "name", "tasks/get": "taskId", "tasks/cancel": "taskId", "tasks/update": "taskId"}
"""For each method, the parameter that the ``Mcp-Name`` header mirrors."""

remote_address: ContextVar[str] = ContextVar("remote_address")
"""Address of the current client. It is forwarded over the socket, where the server trusts its own user."""


class AgentOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Agent options from the server URL. They are set by whoever configures the client, not by the agent."""

    project: str = "project"
    allow_host: tuple[str, ...] = ()
    allow_net: bool = False
    secret: tuple[str, ...] = ()
    queue: str = DEFAULT_QUEUE
    cpus: float | None = None
    memory: int | None = None
    max_sandboxes: int = 10
    idle: float = DEFAULT_IDLE_SECONDS
    jobs: bool = True
    isolation: Literal["standard", "maximum"] = "standard"

    def limits(self) -> AgentLimits:
        """Convert the options to limits. Raises ``InvalidRequest``."""
        arguments: OptionArguments = {
            "allow_net": self.allow_net or self.allow_host,
            "secrets": self.secret,
            "queue": self.queue,
            "isolation": self.isolation,
        }
        if self.cpus is not None:
            arguments["cpus"] = self.cpus
        if self.memory is not None:
            arguments["memory_mb"] = self.memory
        options = JobOptions().changed(arguments)
        return AgentLimits(
            spec=options.spec("agent", FunctionPayload(function="agent:any")),
            shared=None,
            max_sandboxes=self.max_sandboxes,
            idle_timeout=self.idle,
            jobs=self.jobs,
        )


class AgentOwner(msgspec.Struct, frozen=True):
    """The owner of an agent: a token, its id and a namespace. Token and id are empty for the server's own user."""

    token: str
    id: str
    namespace: str


class RemoteAgent:
    """The tools of one agent. Modern clients share one ``McpServer``; each legacy client has its own session."""

    def __init__(self, socket: Path, owner: AgentOwner, options: AgentOptions) -> None:
        address = ServerAddress(
            socket=socket,
            token=owner.token,
            namespace=owner.namespace,
            retry_window=0.0,
            client_headers=_forwarded_header,
        )
        self._client = Client(lambda: HttpClient(address))
        project = Path("/", owner.id, check_id(options.project, field="project"))
        self._tools = Toolset(self._client, options.limits(), project, owner.id)
        self._server = McpServer(self._tools)
        self._sessions: dict[str, McpServer] = {}
        self._numbers = itertools.count(1)

    def start_session(self) -> str:
        """Start a session and return its id.

        Evicting the oldest session calls the server, so this must not run on a thread that the server depends on.
        """
        name = secrets.token_urlsafe(24)
        self._sessions[name] = McpServer(self._tools)
        for old in list(self._sessions)[:-MAX_SESSIONS]:
            self.end_session(old)
        return name

    def end_session(self, name: str) -> bool:
        """Close a session, and return whether it existed."""
        session = self._sessions.pop(name, None)
        if session is not None:
            session.close()
        return session is not None

    def session(self, name: str) -> McpServer | None:
        return self._sessions.get(name)

    def handle_message(self, message: bytes, headers: Mapping[str, str], send: Send) -> str:
        """Handle a request of the modern revision, and return the id to pass to ``cancel``.

        The request gets a new id, because the ids of different clients can collide.
        """
        try:
            check_value_count(object, message)
            request = msgspec.json.decode(message, type=Incoming)
            decoded: Object = msgspec.json.decode(message)
        except msgspec.DecodeError, RecursionError, LimitExceeded:
            self._server.handle_message(message, send)
            return ""
        if request.id is None:
            send(None)  # clients of this revision cancel by closing the connection
            return ""
        if mismatch := _find_mismatch(request, headers):
            send(invalid_request_reply(message, HEADER_MISMATCH, mismatch))
            return ""
        name = f"http-{next(self._numbers)}"

        def respond(response: Object | list[Object] | None) -> None:
            is_response = isinstance(response, dict) and response.get("id") == name
            send({**response, "id": request.id} if is_response and isinstance(response, dict) else response)

        self._server.handle_message(msgspec.json.encode({**decoded, "id": name}), respond)
        return name

    def cancel(self, name: str) -> None:
        self._server.cancel(name)

    @property
    def is_busy(self) -> bool:
        return any(server.is_busy for server in (self._server, *self._sessions.values()))

    def close(self) -> None:
        for server in (self._server, *self._sessions.values()):
            server.close()
        self._client.close()


class RemoteAgents:
    """The registry of remote agents. Their tools call the server at ``socket`` with the agent's own token."""

    def __init__(self, socket: Path) -> None:
        self._socket = socket
        self._agents: dict[tuple[AgentOwner, AgentOptions], RemoteAgent] = {}
        """Agents in least-recently-used order."""
        self._lock = threading.Lock()

    def find(self, owner: AgentOwner, options: AgentOptions) -> RemoteAgent:
        """Return the agent, creating it if needed. Raises ``InvalidRequest`` for bad options, ``LimitExceeded``."""
        key = (owner, options)
        with self._lock:
            agent = self._agents.pop(key, None)
            if agent is None:
                self._evict_idle(owner.namespace)
                agent = RemoteAgent(self._socket, owner, options)
            self._agents[key] = agent
            return agent

    def _evict_idle(self, namespace: str) -> None:
        """Evict an idle agent if necessary to admit one for this namespace. Raises ``LimitExceeded``."""
        if len(self._agents) < MAX_AGENTS:
            return
        per_namespace = Counter(owner.namespace for owner, _ in self._agents)
        for key, agent in sorted(self._agents.items(), key=lambda known: -per_namespace[known[0][0].namespace]):
            other = key[0].namespace
            if (other == namespace or per_namespace[other] > RESERVED_PER_NAMESPACE) and not agent.is_busy:
                del self._agents[key]
                agent.close()
                return
        if per_namespace[namespace] < RESERVED_PER_NAMESPACE:
            return
        raise LimitExceeded(f"agent limit reached ({MAX_AGENTS})", hint="try again later")

    def close(self) -> None:
        for agent in self._agents.values():
            agent.close()
        self._agents.clear()


def _forwarded_header() -> Mapping[str, str]:
    return {"X-Forwarded-For": address} if (address := remote_address.get("")) else {}


def _find_mismatch(request: Incoming, headers: Mapping[str, str]) -> str:
    """Describe the first header that contradicts the request body, if any. Proxies rely on these headers."""
    meta = request.params.get("_meta")
    version = meta.get(VERSION_FIELD) if isinstance(meta, dict) else None
    expected = {"mcp-protocol-version": version, "mcp-method": request.method}
    if request.method in NAMED_BY:
        expected["mcp-name"] = request.params.get(NAMED_BY[request.method])
    for name, value in expected.items():
        if value is not None and _decode_header(headers.get(name, "")) != value:
            return f"the header {name} is {headers.get(name, '')!r}, but the request body has {value!r}"
    return ""


def _decode_header(value: str) -> str:
    """Decode a header value. Clients base64-encode values that are not plain ASCII."""
    value = value.strip()  # the HTTP parser keeps trailing whitespace
    if not (value.startswith("=?base64?") and value.endswith("?=")):
        return value
    try:
        return base64.b64decode(value[9:-2], validate=True).decode()
    except ValueError:
        return ""
