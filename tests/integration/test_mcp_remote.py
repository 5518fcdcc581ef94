"""The tools for agents at `/mcp` of a server, for clients on other machines."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from blixard import Client, open_client
from blixard.protocol.jobs import JobFilter
from blixard.protocol.route import Scope
from blixard.protocol.tokens import CreateTokenRequest
from blixard.server.mcp.remote import MAX_SESSIONS
from tests.integration.serve_rig import Running, running
from tests.support import own_user
from tests.waiting import until

MODERN = "2026-07-28"
META = {"io.modelcontextprotocol/protocolVersion": MODERN, "io.modelcontextprotocol/clientCapabilities": {}}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    with running(tmp_path_factory.mktemp("remote") / "data") as started:
        yield started


@pytest.fixture(scope="module")
def owner(server: Running) -> Iterator[Client]:
    with Client(lambda: open_client(data_dir=server.socket.parent)) as client:
        yield client


class Remote:
    """A client of the newest revision, or of an older one with a session."""

    def __init__(self, server: Running, token: str = "", query: str = "", *, is_modern: bool = True) -> None:
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        self.http = own_user.client(base_url=server.url, headers=headers, timeout=60)
        self.path = f"/mcp?{query}"
        self.is_modern = is_modern
        self._numbers = itertools.count(1)
        if not is_modern:
            answer = self.post({"method": "initialize", "params": {"protocolVersion": "2025-11-25"}})
            self.http.headers["Mcp-Session-Id"] = answer.headers["mcp-session-id"]

    def post(self, message: dict[str, Any], **headers: str) -> httpx.Response:
        return self.http.post(self.path, json={"jsonrpc": "2.0", "id": next(self._numbers), **message}, headers=headers)

    def ask(self, method: str, **params: object) -> httpx.Response:
        if not self.is_modern:
            return self.post({"method": method, "params": params})
        headers = {"MCP-Protocol-Version": MODERN, "Mcp-Method": method, "Mcp-Name": str(params.get("name", ""))}
        return self.post({"method": method, "params": {"_meta": META, **params}}, **headers)

    def use(self, tool: str, **arguments: object) -> str:
        """Return the first text of the answer, an error's behind the word ``error``."""
        result = self.ask("tools/call", name=tool, arguments=arguments).json()["result"]
        return "error: " * result["isError"] + str(result["content"][0]["text"])


Connect = Callable[..., Remote]


@pytest.fixture
def connect() -> Iterator[Connect]:
    """Makes clients, and closes them at the end."""
    with contextlib.ExitStack() as made:

        def make(*arguments: Any, **options: Any) -> Remote:
            remote = Remote(*arguments, **options)
            made.callback(remote.http.close)
            return remote

        yield make


@pytest.fixture(scope="module")
def tokens(owner: Client) -> tuple[str, str]:
    scopes = (Scope.SUBMIT, Scope.READ)
    first, second = (
        owner.create_token(CreateTokenRequest(name=name, scopes=scopes)).secret for name in ("first", "second")
    )
    return first, second


@pytest.mark.parametrize("is_modern", [True, False])
def test_variables_stay_between_calls_and_each_token_has_its_own(
    connect: Connect, server: Running, tokens: tuple[str, str], is_modern: bool
) -> None:
    first, second = (connect(server, token, is_modern=is_modern) for token in tokens)
    tools = [tool["name"] for tool in first.ask("tools/list").json()["result"]["tools"]]
    assert "run_code" in tools
    assert not {"copy_in", "copy_out"} & set(tools), "the agent is on another machine"
    first.use("run_code", code=f"x{is_modern} = 6")
    assert first.use("run_code", code=f"x{is_modern} * 7") == "42\n"
    assert f"name 'x{is_modern}' is not defined" in second.use("run_code", code=f"x{is_modern}")
    first.use("write_file", path="own", text="mine", sandbox=f"named{is_modern}")
    assert f"named{is_modern}" not in second.use("list_sandboxes")
    assert "own" in second.use("read_file", path="own", sandbox=f"named{is_modern}"), "another sandbox of this name"


def test_a_token_of_another_namespace_reaches_nothing_of_this_one(
    connect: Connect, server: Running, tokens: tuple[str, str], owner: Client
) -> None:
    connect(server, tokens[0]).use("submit_job", command="true", name="hidden")
    owner.add_namespace("team")
    with httpx.Client(transport=httpx.HTTPTransport(uds=str(server.socket)), base_url="http://localhost") as door:
        asked = {"name": "third", "scopes": ["submit", "read"]}
        reply = door.post("/api/v1/tokens", json=asked, headers={"Blixard-Namespace": "team"})
    team = connect(server, reply.json()["secret"])
    assert "hidden" not in team.use("list_jobs")
    assert team.use("list_sandboxes") == "No sandboxes yet; one is created when you first run a command."
    team.http.headers["Blixard-Namespace"] = "default"
    assert team.ask("tools/list").status_code == 403


def test_what_the_address_does_not_allow_stays_closed(
    connect: Connect, server: Running, tokens: tuple[str, str]
) -> None:
    closed = connect(server, tokens[0])
    said = closed.use("create_sandbox", allow_net=["example.org:443"])
    assert said.startswith("error: the user does not allow example.org:443")
    assert "add this to the server's URL: allow_host=example.org:443" in said
    opened = connect(server, tokens[0], "allow_host=example.org:443&project=open&jobs=false")
    assert "example.org:443" in opened.use("create_sandbox", allow_net=["example.org:443"])
    assert '"name":"submit_job"' not in opened.ask("tools/list").text


@pytest.mark.parametrize(
    ("query", "status", "said"),
    [
        ("", 401, "token"),
        ("fly=1", 400, "fly"),
        ("project=a/b", 400, "project"),
        ("memory=much", 400, "memory"),
        ("memory=-1", 400, "memory"),
    ],
)
def test_wrong_addresses_are_refused_with_the_reason(
    connect: Connect, server: Running, tokens: tuple[str, str], query: str, status: int, said: str
) -> None:
    answer = connect(server, tokens[0] if query else "blx_wrong", query).ask("tools/list")
    assert answer.status_code == status
    assert said in answer.text


def test_messages_that_are_none_are_answered(connect: Connect, server: Running, tokens: tuple[str, str]) -> None:
    agent = connect(server, tokens[0])
    assert agent.http.get("/mcp").status_code == 405
    broken = agent.http.post("/mcp", content=b'{"id": 7, "method"', headers={"Content-Type": "application/json"})
    assert (broken.status_code, broken.json()["error"]["code"]) == (400, -32700)
    other = agent.post({"method": "tools/list", "params": {"_meta": META}}, **{"MCP-Protocol-Version": "2025-11-25"})
    assert (other.status_code, other.json()["error"]["code"]) == (400, -32020)
    assert agent.http.post("/mcp", json={"method": "notifications/cancelled"}).status_code == 202


def test_an_ended_session_is_told_from_a_wrong_request(
    connect: Connect, server: Running, tokens: tuple[str, str]
) -> None:
    agent = connect(server, tokens[0], is_modern=False)
    assert agent.ask("ping").json()["result"] == {}
    stranger = connect(server, tokens[1])
    stranger.http.headers["Mcp-Session-Id"] = agent.http.headers["Mcp-Session-Id"]
    assert stranger.ask("ping").status_code == 404, "a session belongs to its token"
    assert agent.http.delete("/mcp").status_code == 204
    assert agent.ask("ping").status_code == 404


def test_a_busy_session_that_gives_way_holds_nobody_up(
    connect: Connect, server: Running, tokens: tuple[str, str]
) -> None:
    agent = connect(server, tokens[0], "project=many", is_modern=False)
    arguments = {"command": "echo on; sleep 3600"}
    params = {"_meta": {"progressToken": 1}, "name": "run_command", "arguments": arguments}
    message = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}
    with agent.http.stream("POST", agent.path, json=message) as answer:
        assert "notifications/progress" in next(line for line in answer.iter_lines() if line.startswith("data:"))
        newcomer = connect(server, tokens[0], "project=many")
        newcomer.http.timeout = 20
        for _ in range(MAX_SESSIONS):
            newcomer.post({"method": "initialize", "params": {"protocolVersion": "2025-11-25"}}).raise_for_status()
        assert agent.ask("ping").status_code == 404, "the oldest one has ended"


def test_a_call_is_made_with_the_token_that_was_checked(
    connect: Connect, server: Running, tokens: tuple[str, str], owner: Client
) -> None:
    agent = connect(server, query="project=twice")
    headers = [("Authorization", "Bearer"), ("Authorization", f"Bearer {tokens[0]}")]
    agent.http.headers = httpx.Headers([*agent.http.headers.multi_items(), *headers])
    assert "was submitted" in agent.use("submit_job", command="true", name="twice")
    (job,) = owner.jobs(JobFilter(name="twice")).jobs
    assert job.actor == "first"


@pytest.mark.parametrize("is_modern", [True, False])
def test_the_audit_log_has_the_address_of_an_agent(
    connect: Connect, server: Running, tokens: tuple[str, str], owner: Client, is_modern: bool
) -> None:
    agent = connect(server, tokens[0], "project=noted", is_modern=is_modern)
    job = agent.use("submit_job", command="sleep 100", name=f"noted{is_modern}").split()[0]
    assert "error" not in agent.use("cancel_job", id=job)
    entry = next(entry for entry in owner.audit() if entry.subject == job)
    assert (entry.action, entry.actor, entry.address) == ("cancel", "first", "127.0.0.1")


def test_a_call_ends_with_its_connection(
    connect: Connect, server: Running, tokens: tuple[str, str], owner: Client
) -> None:
    agent = connect(server, tokens[0], "project=left")
    params = {
        "_meta": META | {"progressToken": 1},
        "name": "run_command",
        "arguments": {"command": "echo on; sleep 3600"},
    }
    headers = {"MCP-Protocol-Version": MODERN, "Mcp-Method": "tools/call", "Mcp-Name": "run_command"}
    message = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}
    with agent.http.stream("POST", agent.path, json=message, headers=headers) as answer:
        assert answer.headers["content-type"] == "text/event-stream"
        assert answer.headers["x-accel-buffering"] == "no"
        lines = answer.iter_lines()
        assert "notifications/progress" in next(line for line in lines if line.startswith("data:"))
    (box,) = [box for box in owner.sandboxes.list() if ".left-" in (box.name or "")]
    until(lambda: all(program.exit_code is not None for program in owner.sandboxes.programs(box.id)), "the end")


def test_programs_outlive_a_killed_server_and_are_found_again(connect: Connect, tmp_path: Path) -> None:
    with running(tmp_path / "data") as first:
        started = connect(first).use("run_command", command="sleep 1; echo done > file; sleep 60", background=True)
        name = started.rpartition(" ")[2].rstrip(".")
        first.signal(9)
        first.end()
    with running(tmp_path / "data") as second:
        agent = connect(second)
        assert agent.use("wait", id=name, seconds=0) == f"It is still running. Call `wait` with the id {name}."
        assert agent.use("wait", id=name, stop=True) == "exit code 143"


@pytest.mark.parametrize("origin", ["https://evil.example", "null"])
def test_a_page_of_another_site_is_refused_even_with_a_token(connect, server, tokens, origin):
    agent = connect(server, tokens[0], is_modern=False)
    assert agent.post({"method": "ping"}, Origin=origin).status_code == 403
    assert agent.post({"method": "ping"}, Origin=server.url).status_code == 200


@pytest.mark.parametrize(("is_modern", "supported"), [(False, "2025-11-25"), (True, MODERN)])
def test_an_unknown_protocol_version_is_refused(connect, server, tokens, is_modern, supported):
    agent = connect(server, tokens[0], is_modern=is_modern)
    response = agent.post({"method": "ping"}, **{"MCP-Protocol-Version": "1999-01-01"})
    error = response.json()["error"]
    assert (response.status_code, error["code"], error["data"]["requested"]) == (400, -32022, "1999-01-01")
    assert supported in error["data"]["supported"]


@pytest.mark.parametrize("name", ["oauth-protected-resource/mcp", "oauth-authorization-server", "openid-configuration"])
def test_a_client_that_looks_for_oauth_is_told_to_send_a_token(server, name):
    response = httpx.get(f"{server.url}/.well-known/{name}")
    assert response.status_code == 404
    assert "Authorization: Bearer" in response.json()["hint"]


def test_the_hint_for_a_message_that_is_too_large_fits_an_agent(server, tokens, connect):
    remote = connect(server, tokens[0])
    answer = remote.ask("tools/call", name="write_file", arguments={"path": "a", "content": "x" * (17 << 20)})
    assert (answer.status_code, "several smaller calls" in answer.text) == (413, True), answer.text
