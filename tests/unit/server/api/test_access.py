"""Who may do what: every route with every scope, and that a TCP address grants nothing."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from blixard.core.services.alerts import AlertService
from blixard.protocol.route import Scope
from blixard.protocol.routes import EVENT_STREAM, PREFIX, ROUTES
from blixard.protocol.sign_ins import CREATE_SIGN_IN_LINK
from blixard.protocol.transport.loopback import SOCKET_HEADER
from blixard.protocol.troubles import Trouble
from tests.unit.server.api.harness import OFFER, Api, open_api

DIGEST = "0" * 64


def address_of(path: str) -> str:
    if path == EVENT_STREAM.path:
        return f"{path}?follow=false"  # or it would go on
    return re.sub(r"\{(\w+)\}", lambda match: DIGEST if match[1] == "digest" else "nobody", path)


async def test_every_scope_opens_its_own_routes_and_no_others(api: Api) -> None:
    refused = admitted = 0
    for scope in Scope:
        headers = await api.token(scope)
        for route in ROUTES:
            status = (await api.client.request(route.method, address_of(route.path), headers=headers)).status_code
            may = not route.scopes or scope in route.scopes or scope in {Scope.ADMIN, Scope.OWNER}
            may &= route is not CREATE_SIGN_IN_LINK
            assert (status == 403) is not may, f"{route.name} with {scope}: {status}"
            assert status != 401
            admitted += may
            refused += not may
    assert refused > 40
    assert admitted > 40


async def test_a_worker_s_token_can_only_do_a_worker_s_work(api: Api) -> None:
    open_to_workers = {route.name for route in ROUTES if Scope.WORKER in route.scopes}

    assert open_to_workers == {
        "register",
        "sync",
        "worker_logs",
        "worker_streams",
        "worker_call",
        "worker_artifacts",
        "worker_link",
        "goodbye",
        "put_blob",
        "put_blobs",
        "get_blob",
        "read_blobs",
        "head_blob",
        "whoami",
        "server_features",
        "publish_messages",
        "read_topic",
        "sign_out",  # it ends sign-ins of people, and leaves other tokens as they are
    }


async def test_a_worker_s_token_cannot_speak_for_another_one_s_session(api: Api) -> None:
    mine, yours = await api.token("worker"), await api.token("worker")
    body = {"name": "w", "offer": OFFER, "session": "mine"}
    assert (await api.client.post("/workers", json=body, headers=mine)).status_code == 201
    sync = {"session": "mine", "number": 1}
    for headers, status in ((yours, 410), (mine, 200)):
        answer = await api.client.post("/workers/mine/sync", json=sync, headers=headers)
        assert answer.status_code == status, answer.text
    await api.client.delete("/workers/mine", headers=yours)
    again = await api.client.post("/workers/mine/sync", json={**sync, "number": 2}, headers=mine)
    assert again.status_code == 200, "a stranger's good-bye changes nothing"


async def test_loopback_grants_no_route_before_the_first_token(api: Api) -> None:
    for route in ROUTES:
        if route.scopes:
            refused = await api.tcp.request(route.method, address_of(route.path))
            assert refused.status_code == 401, route.name
            assert refused.headers["www-authenticate"] == "Bearer"
            assert refused.headers[SOCKET_HEADER].endswith("/server.sock")
    assert "blixard token create" in (await api.tcp.get("/stats")).json()["hint"]


async def test_the_socket_needs_no_token_but_a_wrong_one_is_refused_there_too(api: Api) -> None:
    await api.token("admin")

    assert (await api.trusted.get("/tokens")).status_code == 200
    assert (await api.trusted.get("/tokens", headers={"Authorization": "Bearer blx_wrong"})).status_code == 401
    only_read = await api.token("read")
    assert (await api.trusted.get("/tokens", headers=only_read)).status_code == 403


async def test_another_address_than_loopback_names_no_socket(tmp_path: Path) -> None:
    async with open_api(tmp_path, host="0.0.0.0") as api:
        refused = await api.tcp.get("/stats")
        assert (refused.status_code, SOCKET_HEADER in refused.headers) == (401, False)
        assert (await api.tcp.get("/health/live")).status_code == 200


@pytest.mark.parametrize(
    "header", ["", "blx_abc", "Basic abc", "Bearer", "Bearer ", "Bearer blx_" + "a" * 43, "Bearer " + "x" * 10_000]
)
async def test_a_malformed_or_unknown_token_is_refused_even_where_none_is_needed(api: Api, header: str) -> None:
    response = await api.client.get("/stats", headers={"Authorization": header})

    assert response.status_code == 401
    assert response.json()["code"] == "unauthenticated"


async def test_a_revoked_token_is_worthless_at_once(api: Api) -> None:
    made = (await api.trusted.post("/tokens", json={"name": "t", "scopes": ["read"]})).json()
    headers = {"Authorization": f"Bearer {made['secret']}"}
    assert (await api.client.get("/stats", headers=headers)).status_code == 200

    await api.trusted.delete(f"/tokens/{made['token']['id']}")

    assert (await api.client.get("/stats", headers=headers)).status_code == 401


async def test_a_token_makes_host_and_origin_irrelevant(api: Api) -> None:
    headers = {**await api.token("read"), "Host": "blixard.example", "Origin": "https://dashboard.example"}

    assert (await api.client.get("/stats", headers=headers)).status_code == 200


async def test_no_route_is_open_by_oversight() -> None:
    assert {route.name for route in ROUTES if not route.scopes} == {
        *("live", "ready", "greeting", "join_cluster"),
        "deliver",  # the signature of each message is checked
        *("begin_sign_in", "sign_in_state"),  # a person has to confirm the sign-in in a browser
    }
    assert PREFIX == "/api/v1"


async def test_who_may_not_read_webhooks_learns_no_name_of_one_from_troubles(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def troubles(service: AlertService, namespace: str) -> list[Trouble]:
        del service, namespace
        codes = ("jobs_fail", "webhook_fails", "webhook_fails", "webhook_hears_nothing")
        return [Trouble(code=code, text=f"'name{n}'", unblock=f"see name{n}") for n, code in enumerate(codes)]

    monkeypatch.setattr(AlertService, "find", troubles)
    reader = (await api.client.get("/troubles", headers=await api.token("read"))).json()
    assert [trouble["code"] for trouble in reader] == ["jobs_fail", "webhook_fails", "webhook_hears_nothing"]
    assert ("name0" in str(reader), "name" in str(reader[1:])) == (True, False)
    admin = (await api.client.get("/troubles", headers=await api.token("admin"))).json()
    assert "name3" in str(admin[3])


@pytest.mark.parametrize("header", ["Forwarded", "X-Forwarded-For"])
async def test_a_proxy_is_not_told_the_path_of_the_socket(api, header):
    refused = await api.tcp.get("/jobs", headers={header: "127.0.0.1"})
    assert (refused.status_code, SOCKET_HEADER in refused.headers) == (401, False)
