"""Once a second namespace exists, only owners may reach the host's files from ``default``."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from importlib.resources import files
from typing import Any

import apsw
import httpx
import pytest

from blixard.protocol.route import Scope
from blixard.protocol.routes import ROUTES
from tests.unit.server.api.harness import SPEC, Api

MINIMAL = {"requirements": {"isolation": "minimal"}}
PATH = "/srv/data"
LOCAL_BASE = {"base": PATH}
FUNCTION = {"kind": "function", "function": "m:f"}
EXCESSIVE = [MINIMAL, {"grants": {"read": [PATH]}}, {"grants": {"write": [PATH]}}, {"image": LOCAL_BASE}]
Request = tuple[str, str, dict[str, Any]]
WITH_SPEC: dict[str, Callable[[dict[str, Any]], Request]] = {
    "submit": lambda spec: ("POST", "/jobs", {"spec": spec, "jobs": [{}]}),
    "submit_graph": lambda spec: (
        "POST",
        "/jobs/graph",
        {"requests": [{"spec": each, "jobs": [{}]} for each in (SPEC, spec)]},
    ),
    "put_schedule": lambda spec: ("PUT", "/schedules/s", {"schedule": {"timing": {"every": 60}, "spec": spec}}),
}
CHECKED_OTHERWISE = {"put_image", "rerun", "input", "retry_with_code", "open_batch"}
RUN_ONLY_WHAT_IS_STORED = {"bulk", "signal", "submit_function", "backfill_schedule", "run_schedule"}
RUN_NOTHING = {"put_blob", "put_blobs", "missing_blobs", "report_outbox", "ignore_problem", "publish_messages"}
Send = Callable[..., Awaitable[httpx.Response]]


@pytest.fixture
async def editor(api: Api) -> Send:
    """Send a request with the strongest token that is not an owner's."""
    headers = await api.token("read", "submit", "worker")
    return lambda method, path, body=None: api.client.request(method, path, json=body, headers=headers)


async def add_namespace(api: Api) -> None:
    assert (await api.trusted.put("/namespaces/data")).is_success


async def set_default(api: Api, **changes: object) -> dict[str, Any]:
    view: dict[str, Any] = (await api.trusted.post("/namespaces/default", json=changes)).raise_for_status().json()
    return view


def is_refused(response: httpx.Response) -> bool:
    assert response.is_success or "only an owner" in response.text, response.text
    return response.status_code == 403


async def may_submit(send: Send, **spec: object) -> bool:
    return not is_refused(await send(*WITH_SPEC["submit"]({**SPEC, **spec})))


def test_every_route_with_a_body_has_been_considered() -> None:
    with_body = {
        route.name
        for route in ROUTES
        if route.request is not type(None)
        and Scope.SUBMIT in route.scopes  # The admins of `default` are owners.
        and not route.path.startswith("/sandboxes")  # These are checked unless they are listed as harmless.
    }
    assert with_body == WITH_SPEC.keys() | CHECKED_OTHERWISE | RUN_ONLY_WHAT_IS_STORED | RUN_NOTHING


@pytest.mark.parametrize("route", WITH_SPEC)
@pytest.mark.parametrize("options", EXCESSIVE, ids=["minimal", "read", "write", "image"])
async def test_only_an_owner_gets_host_access_beside_another_namespace(
    api: Api, editor: Send, route: str, options: dict[str, Any]
) -> None:
    method, path, body = WITH_SPEC[route]({**SPEC, **options})
    assert not is_refused(await editor(method, path, body))
    await add_namespace(api)
    assert is_refused(await editor(method, path, body)), "the spec is cached by now"
    assert not is_refused(await api.client.request(method, path, json=body, headers=await api.token("admin")))
    assert not is_refused(await api.trusted.request(method, path, json=body))


async def test_sandboxed_jobs_the_network_and_installed_apps_need_no_owner(api: Api, editor: Send) -> None:
    await add_namespace(api)
    assert await may_submit(editor)
    assert await may_submit(editor, grants={"network": True})
    assert await may_submit(editor, grants={"hosts": ["10.0.0.5:5432"]})
    assert await may_submit(editor, image={"base": "python:3.13"})
    assert await may_submit(editor, payload=FUNCTION, requirements={"isolation": "minimal", "app": "shop"})


async def test_listing_a_path_allows_only_that_path(api: Api, editor: Send) -> None:
    await add_namespace(api)
    view = await set_default(api, read=[PATH])
    assert (view["is_guarded"], view["is_restricted"]) == (True, False)
    assert await may_submit(editor, grants={"read": [PATH]})
    for options in (MINIMAL, {"grants": {"write": [PATH]}}, {"grants": {"read": [f"{PATH}/below"]}}):
        assert not await may_submit(editor, **options)


async def test_unrestricted_lasts_until_default_is_restricted(api: Api, editor: Send) -> None:
    await set_default(api, is_restricted=False)
    await add_namespace(api)
    assert not (await set_default(api, read=[PATH]))["is_guarded"]
    assert await may_submit(editor, **MINIMAL)
    await set_default(api, is_restricted=True)
    assert (await editor(*WITH_SPEC["submit"]({**SPEC, **MINIMAL}))).status_code == 403


async def test_a_dry_run_lifts_nothing_and_removing_the_namespace_does(api: Api, editor: Send) -> None:
    await add_namespace(api)
    assert not (await set_default(api, is_restricted=False, dry_run=True))["is_guarded"]
    listed = (await api.trusted.get("/namespaces")).json()
    assert [(each["is_guarded"], each["is_restricted"]) for each in listed] == [(True, False), (False, True)]
    assert not await may_submit(editor, **MINIMAL)
    assert (await api.trusted.delete("/namespaces/data")).json()["done"]
    assert await may_submit(editor, **MINIMAL)


async def test_a_named_image_hides_no_path(api: Api, editor: Send) -> None:
    await add_namespace(api)
    assert is_refused(await editor("PUT", "/images/base", LOCAL_BASE))
    assert not is_refused(await api.trusted.put("/images/base", json=LOCAL_BASE))
    assert not await may_submit(editor, requirements={"image": "base"})
    assert is_refused(await editor("POST", "/sandboxes", {"id": "box_1", "image": "base"}))
    await set_default(api, read=[PATH])
    assert await may_submit(editor, requirements={"image": "base"})


async def test_what_is_stored_runs_as_before(api: Api, editor: Send) -> None:
    assert not is_refused(await editor(*WITH_SPEC["put_schedule"]({**SPEC, **MINIMAL})))
    await api.trusted.put("/apps/a", json={"functions": [{"spec": {**SPEC, **MINIMAL, "payload": FUNCTION}}]})
    (job,) = await api.submit(**MINIMAL)
    await api.trusted.post(f"/jobs/{job}/cancel")
    await add_namespace(api)
    assert not is_refused(await editor("POST", f"/jobs/{job}/retry"))
    assert not is_refused(await editor("POST", "/schedules/s/run", {}))
    assert not is_refused(await editor("POST", "/functions/greet/jobs", {}))
    session = await api.register()
    sync = {"session": session, "number": 1, "want": 4, "free_cpus": 4, "free_memory_mb": 4096}
    assert len((await api.trusted.post(f"/workers/{session}/sync", json=sync)).json()["claimed"]) == 3


@pytest.mark.parametrize(("options", "refused"), [(MINIMAL, True), ({}, False)], ids=["minimal", "sandboxed"])
async def test_a_stored_job_lends_its_access_to_no_new_code_or_input(
    api: Api, editor: Send, options: dict[str, Any], refused: bool
) -> None:
    old, new = [await api.plane.blobs.put(code) for code in (b"old", b"new")]
    (job,) = await api.submit(payload={**FUNCTION, "bundle": old}, stdin=True, **options)
    await add_namespace(api)
    assert is_refused(await editor("POST", f"/jobs/{job}/input", {"offset": 0, "ended": True})) == refused
    await api.trusted.post(f"/jobs/{job}/cancel")
    assert is_refused(await editor("POST", f"/jobs/{job}/rerun", {})) == refused
    assert not is_refused(await editor("POST", f"/jobs/{job}/retry-with-code", {"dry_run": True}))
    assert is_refused(await editor("POST", f"/jobs/{job}/retry-with-code", {"code": {old: new}})) == refused
    assert (await api.trusted.get(f"/jobs/{job}")).json()["state"] == ("cancelled" if refused else "pending")


@pytest.mark.parametrize(("options", "refused"), [(MINIMAL, True), ({}, False)], ids=["minimal", "sandboxed"])
async def test_a_resumed_map_gives_no_files_to_jobs_with_host_access(
    api: Api, editor: Send, options: dict[str, Any], refused: bool
) -> None:
    old, new = [[{"path": "run.sh", "digest": await api.plane.blobs.put(text)}] for text in (b"old", b"new")]
    opening = {"name": "map", "identity": "a" * 64, "total": 1}
    batch = (await api.trusted.post("/batches", json=opening)).json()["id"]
    page = {"spec": {**SPEC, **options}, "jobs": [{"inputs": old}], "batch": batch, "first_index": 0}
    (job,) = (await api.trusted.post("/jobs", json=page)).raise_for_status().json()["ids"]
    await add_namespace(api)
    assert is_refused(await editor("POST", "/batches", {**opening, "inputs": new})) == refused
    stored = await api.plane.queries.find_by_id("default", job)
    assert stored is not None
    assert stored.inputs[0].digest == (old if refused else new)[0]["digest"]


@pytest.mark.parametrize(
    ("is_restricted", "grants", "is_unrestricted"), [(0, "{}", 1), (0, '{"read":["/srv"]}', 0), (1, "{}", 0)]
)
def test_an_upgrade_keeps_only_an_explicit_unrestricted(is_restricted: int, grants: str, is_unrestricted: int) -> None:
    migration = files("blixard.core.storage") / "migrations" / "0105_unrestricted_default.sql"
    with contextlib.closing(apsw.Connection(":memory:")) as database:
        database.execute("CREATE TABLE namespaces (name, is_restricted, grants)")
        database.execute("INSERT INTO namespaces VALUES ('default', ?, ?)", (is_restricted, grants))
        database.execute(migration.read_text()).fetchall()
        assert database.execute("SELECT is_unrestricted FROM namespaces").get == is_unrestricted
