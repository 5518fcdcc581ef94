"""What a token of another namespace learns and changes: every route is asked for the things of `default`, by their
names.
"""

from __future__ import annotations

import hashlib
import re
from pathlib import Path
from typing import Any

import httpx
import msgspec
import pytest

from blixard.config.settings import Settings
from blixard.core.services.automation.webhook_transport import HttpWebhookTransport
from blixard.domain.identifiers.ids import new_id
from blixard.errors import Forbidden
from blixard.protocol import routes
from blixard.protocol.boxes import CreateSandboxRequest
from blixard.protocol.route import Route, Scope
from blixard.protocol.tokens import CreateTokenRequest
from blixard.sandboxes.fleet.placement import LOCAL
from blixard.sandboxes.fleet.router import SandboxRouter
from blixard.sandboxes.fleet.rows import SandboxRow
from blixard.server.dashboard.routing import PAGES
from tests.unit.server.api.harness import OFFER, SPEC, Api

SECRET = "classified"
"""It stands in all that `default` has, and in nothing that the stranger sends."""
CONTENT = f"{SECRET} content".encode()
DIGEST = hashlib.sha256(CONTENT).hexdigest()
MAKES_ITS_OWN = frozenset(
    {
        *("put_blob", "put_schedule", "put_trigger", "set_secret", "set_limit", "set_queue_limit"),
        *("put_image", "deploy", "remove_queue_limit", "pause_queue", "resume_queue", "goodbye"),
    }
)
"""Routes that take any name, and concern the caller's own thing of that name. ``goodbye`` may be repeated, also by a
stranger.
"""
OF_ALL = frozenset({"live", "ready", "greeting", "join_cluster", "begin_sign_in", "sign_in_state", "deliver"})
"""Routes that need no token. ``test_deliveries.py`` asks what messages of webhooks learn."""


async def _fill(api: Api) -> dict[str, str]:
    """Make one thing of each kind in `default`; return what the parameters of paths are called for it."""
    post, put = api.trusted.post, api.trusted.put
    made = [await put(f"/blobs/{DIGEST}", content=CONTENT)]
    spec = {**SPEC, "name": SECRET, "queue": SECRET, "tags": [SECRET]}
    batch = (await post("/batches", json={"name": SECRET, "identity": "a" * 64, "total": 1})).json()["id"]
    payload = {"kind": "function", "function": "a:a"}
    function = {"spec": {"name": "function-a", "payload": payload}, "parameters": [{"name": SECRET}]}
    made += [
        await post("/jobs", json={"spec": spec, "jobs": [{"id": "job-a", "arguments": [SECRET]}]}),
        await post("/jobs", json={"spec": spec, "jobs": [{}], "batch": batch, "first_index": 0}),
        await put("/schedules/schedule-a", json={"schedule": {"spec": spec, "timing": {"cron": "0 3 * * *"}}}),
        await put("/triggers/trigger-a", json={"trigger": {"source": "github", "spec": spec}}),
        await put("/limits/limit-a", json={"concurrency": 4321}),
        await put("/queues/queue-a/limit", json={"concurrency": 4321}),
        await put("/secrets/SECRET_A", json={"value": SECRET}),
        await post("/webhooks", json={"name": SECRET, "url": f"https://{SECRET}.example/"}),
        await post("/tokens", json={"name": SECRET, "scopes": ["read"]}),
        await post("/workers", json={"name": SECRET, "offer": OFFER, "session": "worker-a"}),
        await put("/images/image-a", json={"packages": [SECRET]}),
        await put("/apps/app-a", json={"functions": [function]}),
        await put("/outboxes", json={"app": SECRET, "name": SECRET}),
    ]
    for answer in made:
        assert answer.status_code in {200, 201, 204}, answer.text
    return {
        "job_id": "job-a",
        "batch_id": batch,
        "digest": DIGEST,
        "schedule": "schedule-a",
        "limit": "limit-a",
        "queue": "queue-a",
        "secret": "SECRET_A",
        "trigger": "trigger-a",
        "image": "image-a",
        "app": "app-a",
        "function": "function-a",
        "webhook": made[8].json()["webhook"]["id"],
        "token_id": made[9].json()["token"]["id"],
        "session": "worker-a",
        "sandbox": "box_a",
        "port": "8000",
    }


async def _stranger(api: Api, *scopes: Scope) -> dict[str, str]:
    made = await api.plane.tokens.create("b", CreateTokenRequest(name="b", scopes=scopes))
    return {"Authorization": f"Bearer {made.secret}"}


async def _send_nothing(*_: object, **__: object) -> None:
    raise AssertionError("a stranger made the server call an address")


async def _serve_boxes(api: Api, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Serve the routes of sandboxes from their rows. ``default`` has one."""
    settings = Settings.model_validate({"storage": {"data_dir": directory}})
    router = SandboxRouter(api.plane, settings)
    await router.fleet.rows.add(SandboxRow.new("default", CreateSandboxRequest(id="box_a", name=SECRET), LOCAL))

    async def refuse(*_: object) -> None:
        raise Forbidden("nothing starts here")

    monkeypatch.setattr(router.fleet, "create", refuse)
    monkeypatch.setattr(api.plane.sandboxes, "call", router.call)
    monkeypatch.setattr(api.plane.sandboxes, "connect_port", router.connect_port)


async def _read_all(api: Api) -> dict[str, str]:
    """Return all that the listings of `default` say."""
    paths = ("jobs", "schedules", "triggers", "limits", "queues", "secrets", "webhooks", "tokens", "workers", "images")
    listed = {path: (await api.trusted.get(f"/{path}")).text for path in (*paths, "apps", "functions")}
    return {path: re.sub(r'"(last_used_at|seen_at)":"[^"]*"', "", text) for path, text in listed.items()}


def _body(route: Route[Any, Any], names: dict[str, str]) -> bytes:
    if route.request is bytes:
        return b"other content"  # whoever sends the same may read it
    if route.example is None:
        return b""
    text = msgspec.json.encode(route.example).decode()
    text = re.sub(r"job_01jd8k2m3n4p5q6r7s8t9vwxyz|job_1\b|job_7\b", "job-a", text)
    text = text.replace("worker_01jd8k2m3n4p5q6r7s8t9vwxyz", "worker-a").replace("0" * 64, names["digest"])
    return text.encode()


async def _ask(
    api: Api,
    route: Route[Any, Any],
    path: str,
    headers: dict[str, str],
    body: bytes,
    query: dict[str, str] | None = None,
) -> httpx.Response:
    media = {"content-type": routes.JSON} if route.request is not bytes else {}
    return await api.client.request(route.method, path, headers={**headers, **media}, params=query, content=body)


@pytest.mark.parametrize("scopes", [[Scope.ADMIN], [Scope.READ, Scope.SUBMIT, Scope.WORKER]])
async def test_no_route_opens_another_namespace(
    api: Api, scopes: list[Scope], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(HttpWebhookTransport, "post", _send_nothing)
    await _serve_boxes(api, tmp_path, monkeypatch)
    names = await _fill(api)
    stranger = await _stranger(api, *scopes)
    before = await _read_all(api)
    leaks = []
    # Last what gives the stranger things of the same names.
    for route in sorted(routes.ROUTES, key=lambda route: route.name in MAKES_ITS_OWN):
        if route.name in OF_ALL:
            continue
        path = re.sub(r"\{(\w+)\}", lambda match: names.get(match[1], new_id("job")), route.path)
        query = {"follow": "false"} if route.name == "event_stream" else {}
        answer = await _ask(api, route, path, stranger, _body(route, names), query)
        is_named = "{" in route.path and route.name not in MAKES_ITS_OWN
        if is_named and answer.status_code not in {403, 404, 410}:
            leaks.append(f"{route.name} answers {answer.status_code}: {answer.text[:100]}")
        if SECRET in answer.text or '"concurrency":4321' in answer.text:
            leaks.append(f"{route.name} tells what `default` has: {answer.text[:100]}")
    assert not leaks, "\n".join(leaks)
    assert await _read_all(api) == before
    assert (await api.trusted.get(f"/blobs/{DIGEST}")).content == CONTENT


async def test_what_concerns_the_whole_server_is_closed_to_admins_of_a_namespace(api: Api) -> None:
    admin = await _stranger(api, Scope.ADMIN)
    of_owners = {"prune", "create_join_token", "remove_node", "rekey_secrets", "resume_store", "take_over_store"}
    for route in (route for route in routes.ROUTES if route.name in of_owners):
        path = re.sub(r"\{\w+\}", "2", route.path)
        answer = await _ask(api, route, path, admin, _body(route, {"digest": DIGEST}))
        assert answer.status_code == 403, f"{route.name}: {answer.text}"
        assert "owner" in answer.json()["detail"]


async def test_a_job_cannot_name_content_of_another_namespace(api: Api) -> None:
    await _fill(api)
    headers = await _stranger(api, Scope.SUBMIT, Scope.READ)
    spec = {"name": "thief", "payload": {"kind": "command", "argv": ["cat", "x"]}}
    job = {"inputs": [{"path": "x", "digest": DIGEST}]}
    answer = await api.client.post("/jobs", headers=headers, json={"spec": spec, "jobs": [job]})
    assert (answer.status_code, answer.json()["code"]) == (404, "blob_not_found"), answer.text
    # The same words as for content that nobody has.
    unknown = await api.client.get(f"/blobs/{'1' * 64}", headers=headers)
    known = await api.client.get(f"/blobs/{DIGEST}", headers=headers)
    assert known.json()["detail"].replace(DIGEST, "") == unknown.json()["detail"].replace("1" * 64, "")


async def test_no_page_of_the_dashboard_opens_another_namespace(
    api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(HttpWebhookTransport, "post", _send_nothing)
    await _serve_boxes(api, tmp_path, monkeypatch)
    names = await _fill(api) | {"problem": "1", "program": "p", "value": "1", "person": "person_a"}
    stranger = {**await _stranger(api, Scope.ADMIN), "sec-fetch-site": "same-origin"}
    before = await _read_all(api)
    form = {"name": "x", "ids": names["job_id"], "job": names["job_id"], "everything": "1", "action": "cancel"}
    leaks, shown = [], 0
    for page in sorted(PAGES, key=lambda page: page.method):  # the forms come last
        place = re.sub(r"\(\?P<(\w+)>\[\^/\]\+\)", lambda match: names[match[1]], page.pattern.pattern)
        for prefix in ("", "@default/"):
            address = f"http://127.0.0.1:3020/ui/{prefix}{place}"
            answer = await api.client.request(
                page.method, address, headers=stranger, data=form if page.method == "POST" else None
            )
            shown += answer.status_code == 200
            if SECRET in answer.text or re.search(r"\b4321\b", answer.text) or (prefix and answer.status_code != 403):
                leaks.append(f"{page.method} {prefix}{place}: {answer.status_code}")
    assert not leaks, "\n".join(leaks)
    assert shown > 10  # lists, which are empty for the stranger
    assert await _read_all(api) == before
