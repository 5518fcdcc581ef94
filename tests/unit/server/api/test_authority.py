"""Which open requests the server ends, and what checking them costs."""

import ast
import asyncio
import contextlib
from collections import Counter
from pathlib import Path

import httpx
import msgspec
import pytest

from blixard import errors, server
from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.config.declared_tokens import DeclaredToken
from blixard.core.services.teams.declared_tokens import apply_declared_tokens, read_declared_tokens
from blixard.core.services.teams.tokens import new_secret
from blixard.domain.person import KnownPerson, MemberKind
from blixard.protocol.people import RemoveMemberRequest, SetMemberRequest, SetPersonRequest
from blixard.protocol.ports import LINK_PORT
from blixard.protocol.route import AccessRole, Scope
from blixard.protocol.routes import ROUTES
from blixard.protocol.tokens import CreateTokenRequest
from blixard.server.api.auth import authority
from blixard.server.dashboard import logins
from tests.support.lasting import TRIALS
from tests.support.live_api import live
from tests.waiting import PATIENCE, until_async

__all__ = ["live"]
ADA = KnownPerson(issuer="https://login.example", subject="ada", name="ada", email=None, groups=("eng",))
EVENTS = "/events?follow=true"
STREAMS = {
    "api/agents.py handle_message": "mcp_progress",
    "api/blobs.py _respond_when_stored": "put_blob put_blobs",
    "api/blobs.py get": "get_blob",
    "api/events.py stream": "event_stream",
    "api/ports/port_forwarding.py forward": "link_page link_websocket e2b_port",
    "api/ports/routes.py connect": "connect_sandbox_port",
    "api/results.py send_results": "batch_results",
    "api/streams.py send_stream": "stream_events",
    "api/workers.py open_link": "worker_link",
    "dashboard/dashboard.py _watch": "live_page",
    "dashboard/pages/job_log.py download": "log_download",
    "dashboard/pages/jobs_export.py export": "export",
    "dashboard/pages/sandbox_files.py download": "file_download",
    "e2b/code.py execute": "e2b_execute",
    "e2b/files.py download": "e2b_download",
    "e2b/files.py watch": "e2b_watch",
    "e2b/programs.py connect": "e2b_connect",
    "e2b/programs.py start": "e2b_start",
    # These use the cluster's secret, which cannot be revoked, or no credential.
    "api/http/uvicorn_check.py _respond": "",
    "api/peers.py _serve": "",
    "api/peers.py _serve_blob": "",
}
"""The trials of each function that creates a streamed response."""


def can_last(route):
    parts = [part for part in (route.query, route.request) if isinstance(part, msgspec.StructMeta)]
    fields = {name for part in parts for name in part.__struct_fields__}
    return "wait" in fields or bytes in (route.request, route.reply)


def find_streams():
    root = Path(server.__file__).parent
    trees = {path.relative_to(root): ast.parse(path.read_text()) for path in root.rglob("*.py")}
    nodes = [(path, node) for path, tree in trees.items() for node in ast.walk(tree)]
    classes = [node for _, node in nodes if isinstance(node, ast.ClassDef)]
    streamed = {node.name for node in classes if any(ast.unparse(base).endswith("Response") for base in node.bases)}
    for path, function in nodes:
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef) and function.name != "__init__":
            for call in (node for node in ast.walk(function) if isinstance(node, ast.Call)):
                if ast.unparse(call.func) in streamed or any(keyword.arg == "chunks" for keyword in call.keywords):
                    yield f"{path} {function.name}"


def test_every_route_that_can_last_has_a_trial():
    lasting = {route.name for route in ROUTES if route.scopes and can_last(route)}
    assert lasting - TRIALS.keys() == {"metrics"}, "add a trial to tests/support/lasting.py"  # One buffered text.
    assert set(find_streams()) == STREAMS.keys(), "add a trial to tests/support/lasting.py, and name it in STREAMS"
    assert set(" ".join(STREAMS.values()).split()) <= TRIALS.keys()


class Passes:
    """Runs the passes of the server's watch, in place of its timer, and counts their reads."""

    def __init__(self, api, monkeypatch):
        self.watch = api.public._watch
        self.reads = Counter()
        self.failure = None
        read = api.plane.database.read

        async def count(statement, params=None):
            if asyncio.current_task().get_name() == "look up a credential":
                self.reads[statement.name] += 1
                if self.failure is not None:
                    await self.failure()
            return await read(statement, params)

        monkeypatch.setattr(api.plane.database, "read", count)
        monkeypatch.setattr(authority, "CHECK_SECONDS", 3600)

    async def run(self, count=2):
        for _ in range(count):
            self.watch._start_pass()
            await asyncio.gather(*self.watch._passes)

    @property
    def open(self):
        return len(self.watch._requests)


@pytest.fixture
def passes(live, monkeypatch):
    return Passes(live.api, monkeypatch)


@pytest.fixture
async def follow(live):
    """Opens a stream, and returns its response."""
    async with contextlib.AsyncExitStack() as stack:

        async def open_stream(secret=None, namespace=None, url=EVENTS):
            headers = {"Authorization": secret and f"Bearer {secret}", "Blixard-Namespace": namespace}
            stream = live.client.stream("GET", url, headers={name: text for name, text in headers.items() if text})
            response = await stack.enter_async_context(stream)
            assert response.status_code == 200
            return response

        yield open_stream


async def create_token(plane, scope=Scope.READ, namespace="default", **fields):
    return await plane.tokens.create(namespace, CreateTokenRequest(name="ci", scopes=(scope,), **fields))


async def set_role(plane, namespace, role):
    await plane.namespaces.add("default", namespace)
    await plane.people.set_member(namespace, SetMemberRequest(kind=MemberKind.GROUP, name="eng", role=role))


async def remove_role(plane, namespace):
    await plane.people.remove_member(namespace, RemoveMemberRequest(kind=MemberKind.GROUP, name="eng"))


async def sign_in(plane):
    for namespace in ("shop", "other"):
        await set_role(plane, namespace, AccessRole.EDITOR)
    await plane.people.register_login(ADA)
    return await plane.tokens.sign_in(ADA.id, "laptop", 3600)


async def sign_out(plane, secret):
    await plane.tokens.sign_out((await plane.tokens.authenticate(secret)).token_id)


async def skip_time(plane, seconds):
    now = plane.system_clock.now() + int(seconds * 1e6)
    object.__setattr__(plane.system_clock, "now", lambda: now)


async def check_ends(passes, response, end):
    await passes.run()
    assert passes.open == 1
    await end
    await passes.run(1)
    assert passes.open == 0
    with pytest.raises(httpx.TransportError):
        await response.aread()


def test_two_intervals_leave_time_for_the_reads():
    assert 2 * authority.CHECK_SECONDS <= 6


@pytest.mark.parametrize(
    "end",
    [
        pytest.param(lambda plane, token: plane.tokens.revoke("shop", token.id), id="revoked"),
        pytest.param(lambda plane, _: skip_time(plane, 3601), id="expired"),
        pytest.param(lambda plane, _: plane.namespaces.remove("default", "shop"), id="namespace removed"),
    ],
)
@pytest.mark.parametrize("is_login", [False, True], ids=["token", "login"])
async def test_a_stream_ends_with_its_token(live, passes, follow, end, is_login):
    plane = live.api.plane
    await plane.namespaces.add("default", "shop")
    created = await create_token(plane, namespace="shop", expires_in=3600)
    secret = await plane.tokens.sign_in(created.token.id, "laptop", 7200) if is_login else created.secret
    await check_ends(passes, await follow(secret), end(plane, created.token))


@pytest.mark.parametrize(
    "end",
    [
        pytest.param(sign_out, id="signed out"),
        pytest.param(lambda plane, _: skip_time(plane, 3601), id="expired"),
        pytest.param(
            lambda plane, _: plane.people.set_person("", SetPersonRequest(name=ADA.id, is_disabled=True)), id="disabled"
        ),
        pytest.param(lambda plane, _: remove_role(plane, "shop"), id="role removed"),
        pytest.param(lambda plane, _: set_role(plane, "shop", AccessRole.VIEWER), id="role reduced"),
        pytest.param(lambda plane, _: plane.namespaces.remove("default", "shop"), id="namespace removed"),
    ],
)
@pytest.mark.parametrize("is_page", [False, True], ids=["api", "dashboard"])
async def test_a_stream_ends_with_a_persons_rights(live, passes, follow, end, is_page):
    secret = await sign_in(live.api.plane)
    if is_page:
        await log_in(live, secret)
        response = await follow(url=f"http://127.0.0.1:{live.port}/ui/@shop/live?view=jobs")
    else:
        response = await follow(secret, "shop")
    await check_ends(passes, response, end(live.api.plane, secret))


async def log_in(live, secret):
    url = f"http://127.0.0.1:{live.port}/ui/login"
    response = await live.client.post(url, data={"token": secret}, headers={"Sec-Fetch-Site": "same-origin"})
    assert response.status_code == 303


async def test_a_page_ends_with_its_cookie(live, passes, follow):
    await log_in(live, (await create_token(live.api.plane)).secret)
    response = await follow(url=f"http://127.0.0.1:{live.port}/ui/live?view=jobs")
    await check_ends(passes, response, skip_time(live.api.plane, logins.MAX_SECONDS + 1))


async def test_an_owners_stream_ends_with_the_selected_namespace(live, passes, follow):
    plane = live.api.plane
    await plane.namespaces.add("default", "shop")
    response = await follow((await create_token(plane, Scope.OWNER)).secret, "shop")
    await check_ends(passes, response, plane.namespaces.remove("default", "shop"))


async def test_a_page_ends_with_the_session_of_its_link(live, passes, follow):
    link = httpx.URL((await live.api.trusted.post("/sign-in/link")).json()["url"])
    await live.client.get(link.copy_with(port=live.port))
    page = await follow(url=link.copy_with(port=live.port, raw_path=b"/ui/live?view=jobs"))
    log_out = live.client.post(
        link.copy_with(port=live.port, raw_path=b"/ui/logout"), headers={"Sec-Fetch-Site": "same-origin"}
    )
    await check_ends(passes, page, log_out)


async def test_other_changes_of_roles_end_nothing(live, passes, follow):
    plane = live.api.plane
    await follow(await sign_in(plane), "shop")
    await remove_role(plane, "other")
    for namespace in ("shop", "default"):
        await set_role(plane, namespace, AccessRole.ADMIN)
        await passes.run()
        assert passes.open == 1


async def test_a_link_needs_its_creators_role(live):
    plane = live.api.plane
    digest = plane.tokens.hash_token(await sign_in(plane))

    async def open_link():
        await live.api.context.authenticator.admit_derived({"state": {"checks": []}}, digest, LINK_PORT, "shop")

    await open_link()
    await set_role(plane, "shop", AccessRole.VIEWER)
    with pytest.raises(errors.Forbidden, match="scope `submit`"):
        await open_link()
    await remove_role(plane, "shop")
    with pytest.raises(errors.Forbidden, match="no role"):
        await open_link()


async def test_a_pipelined_request_does_not_keep_a_stream_open(live, passes):
    created = await create_token(live.api.plane)
    request = f"GET /api/v1{EVENTS} HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {created.secret}\r\n\r\n"
    reader, writer = await live.raw(request.encode() * 2)
    with contextlib.closing(writer):
        await reader.readuntil(b"retry:")
        await live.api.plane.tokens.revoke("default", created.token.id)
        await passes.run()
        with pytest.raises(ConnectionResetError):
            await asyncio.wait_for(reader.read(), PATIENCE)
    await live.api.public.waits.stop()


async def fail():
    raise errors.StoreUnavailable("the disk has failed")


@pytest.mark.parametrize("failure", [fail, lambda: asyncio.Event().wait()], ids=["fails", "hangs"])
async def test_a_store_that_cannot_answer_ends_nothing(live, passes, follow, monkeypatch, failure):
    created = await create_token(live.api.plane)
    response = await follow(created.secret)
    with monkeypatch.context() as patch:
        patch.setattr(authority, "PASS_SECONDS", 0.05)
        patch.setattr(passes, "failure", failure)
        await passes.run(3)
    assert (passes.open, passes.reads.total()) == (1, 2)
    await check_ends(passes, response, live.api.plane.tokens.revoke("default", created.token.id))


async def test_each_credential_is_read_once_per_pass(live, passes, follow):
    plane = live.api.plane
    await plane.namespaces.add("default", "shop")
    for _ in range(2):
        secret = (await create_token(plane, Scope.OWNER)).secret
        await log_in(live, secret)
        for _ in range(5):
            await follow(secret)
            await follow(secret, "shop")
            await follow(url=f"http://127.0.0.1:{live.port}/ui/live?view=jobs")
    await passes.run(1)
    assert not passes.reads
    await passes.run(3)
    assert (passes.open, passes.reads) == (30, {"find_token_by_hash": 2 * 3, "find_token": 2 * 3, "find_namespace": 3})


async def test_short_requests_cost_no_read_task_or_timer(live, passes, monkeypatch):
    headers = {"Authorization": f"Bearer {(await create_token(live.api.plane)).secret}"}
    await live.client.get("/whoami", headers=headers)
    timer, read = passes.watch._timer, live.api.plane.database.read
    for _ in range(20):
        assert (await live.client.get("/whoami", headers=headers)).status_code == 200
    assert passes.watch._timer is timer

    async def read_during_a_pass(*arguments):
        assert passes.open == 1
        passes.watch._start_pass()
        assert not passes.watch._passes
        return await read(*arguments)

    monkeypatch.setattr(live.api.plane.database, "read", read_during_a_pass)
    assert (await live.client.get("/whoami", headers=headers)).status_code == 200
    await passes.run(1)
    assert (passes.open, passes.reads, passes.watch._timer) == (0, {}, None)


async def declare(plane, file):
    file.write_text(new_secret())
    declared = [DeclaredToken(name="ci", role="editor", file=str(file))]
    await apply_declared_tokens(plane, read_declared_tokens(declared, plane.clock.now()))


async def test_a_follower_with_a_new_secret_loses_no_event(live, passes, tmp_path):
    api, file = live.api, tmp_path / "token"
    await declare(api.plane, file)
    submitted = await api.submit()
    async with HttpClient(ServerAddress(url=f"http://127.0.0.1:{live.port}", token_file=file)) as client:
        events = client.stream_events(after=0)
        seen = [(await anext(events)).job_id]
        await declare(api.plane, file)
        submitted += await api.submit(3)
        await passes.run()
        assert passes.open == 0
        submitted += await api.submit(3)
        seen += [(await anext(events)).job_id for _ in submitted[1:]]
        await events.aclose()
    assert seen == submitted


@pytest.mark.parametrize("is_follower", [True, False], ids=["events", "result"])
async def test_other_clients_stop_and_name_the_token(live, passes, is_follower):
    created = await create_token(live.api.plane)
    (job,) = await live.api.submit()
    async with HttpClient(ServerAddress(url=f"http://127.0.0.1:{live.port}", token=created.secret)) as client:
        waiting = asyncio.ensure_future(anext(client.stream_events()) if is_follower else client.result(job))
        await until_async(lambda: live.api.public.waits.parked)
        await live.api.plane.tokens.revoke("default", created.token.id)
        await passes.run()
        with pytest.raises(errors.Unauthenticated, match="the token is not valid: 'ci' was revoked"):
            await asyncio.wait_for(waiting, PATIENCE)
