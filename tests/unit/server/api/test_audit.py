"""Who did what: roles, the submitter of jobs, and a log that is written first and that nobody changes."""

from __future__ import annotations

import json
from typing import Any

import apsw
import pytest

from blixard.core.storage.database import Statement
from blixard.errors import BlixardError
from blixard.protocol import routes
from blixard.protocol.route import NAMESPACE_HEADER, ROLE_SCOPES, AccessRole, Scope, role_of
from blixard.server.api.auth import audit as trail
from tests.unit.server.api.harness import OFFER, SPEC, Api

DATA = {NAMESPACE_HEADER: "data"}
ALL = {NAMESPACE_HEADER: "*"}
NOT_NOTED = {
    *(
        "submit",
        "submit_graph",
        "rerun",
        "open_batch",
        "input",
        "put_blob",
        "put_blobs",
        "read_blobs",
        "missing_blobs",
        "wait",
    ),  # jobs say who submitted them
    "submit_function",
    "report_outbox",
    *("publish_messages", "read_topic"),  # every Celery worker sends events
    *("register", "goodbye", "sync", "worker_logs", "worker_call", "worker_streams", "worker_artifacts"),
    "join_cluster",  # its token was noted
    *("begin_sign_in", "sign_in_state"),  # who confirms it is
    "create_sign_in_link",  # its use is
    "deliver",  # the job says which trigger started it
    *("run_cell", "end_context", "write_sandbox_file", "arrange_sandbox_files", "remove_sandbox_file"),
    *("start_program", "give_input", "signal_program", "resize_terminal", "connect_sandbox_port"),
}
"""Routes that change something and are not in the log: submissions, the work of workers, and what happens inside of a
sandbox.
"""


async def member(api: Api, role: AccessRole, name: str = "ada", namespace: str = "data") -> dict[str, str]:
    """Return the headers of a new token."""
    body = {"name": name, "scopes": ROLE_SCOPES[role]}
    made = await api.trusted.post("/tokens", json=body, headers={NAMESPACE_HEADER: namespace})
    assert made.status_code == 201, made.text
    return {"Authorization": f"Bearer {made.json()['secret']}"}


async def entries(api: Api, headers: dict[str, str] = ALL, **query: int) -> list[dict[str, Any]]:
    """Return the log, oldest first."""
    answer = await api.trusted.get("/audit", headers=headers, params={"after": 0, **query})
    assert answer.status_code == 200, answer.text
    found: list[dict[str, Any]] = answer.json()
    return found


@pytest.fixture(autouse=True)
async def data(api: Api) -> None:
    assert (await api.trusted.put("/namespaces/data")).status_code == 200


def test_each_change_is_noted_but_these() -> None:
    changing = {route.name for route in routes.ROUTES if route.method not in {"GET", "HEAD"}}
    assert {route.name for route in routes.ROUTES if route.is_audited} == changing - NOT_NOTED


async def test_each_role_may_do_what_its_name_says(api: Api) -> None:
    asked = {
        "see jobs": ("GET", "/jobs", None),
        "submit": ("POST", "/jobs", {"spec": SPEC, "jobs": [{}]}),
        "set a secret": ("PUT", "/secrets/KEY", {"value": "x"}),
        "read the log": ("GET", "/audit", None),
        "prune": ("POST", "/prune", None),
        "take jobs": ("POST", "/workers", {"name": "w", "offer": OFFER, "session": "w"}),
    }
    allowed = {
        AccessRole.VIEWER: ["see jobs"],
        AccessRole.EDITOR: ["see jobs", "submit"],
        AccessRole.ADMIN: [name for name in asked if name != "prune"],
        AccessRole.OWNER: list(asked),
        AccessRole.WORKER: ["take jobs"],
    }
    for role, expected in allowed.items():
        headers = await member(api, role)
        answers = {
            name: (await api.client.request(method, path, json=body, headers=headers)).status_code
            for name, (method, path, body) in asked.items()
        }
        assert [name for name, status in answers.items() if status != 403] == expected, role
        told = (await api.client.get("/whoami", headers=headers)).json()
        assert (told["name"], told["role"], told["namespace"]) == ("ada", role, "data")
    assert role_of([Scope.SUBMIT]) is None
    own = (await api.trusted.get("/whoami")).json()
    assert (own["name"], own["role"], own["token"]) == ("", "owner", None)


async def test_a_job_says_who_submitted_it_whichever_way_it_came(api: Api) -> None:
    ada, own = await member(api, AccessRole.EDITOR), {**DATA}
    jobs = {
        "one": [{"id": "one"}],
        "two": [{"id": "two"}, {"id": "three"}],
        "last": [{"id": "last", "after": [{"job": "one"}]}],
    }
    for batch in jobs.values():
        answer = await api.client.post("/jobs", json={"spec": SPEC, "jobs": batch}, headers=ada)
        assert answer.status_code == 201, answer.text
    graph = {"requests": [{"spec": SPEC, "jobs": [{"id": "part"}]}]}
    assert (await api.client.post("/jobs/graph", json=graph, headers=ada)).status_code == 201
    assert (await api.client.post("/jobs/one/rerun", json={"id": "again"}, headers=ada)).status_code == 201
    unique = {"id": "only", "unique": {"key": "k"}}
    assert (await api.client.post("/jobs", json={"spec": SPEC, "jobs": [unique]}, headers=ada)).status_code == 201
    await api.trusted.post("/jobs", json={"spec": SPEC, "jobs": [{"id": "owned"}]}, headers=own)
    listed = (await api.trusted.get("/jobs", headers=DATA)).json()["jobs"]
    assert {job["id"]: job["actor"] for job in listed} == {
        **dict.fromkeys(("one", "two", "three", "last", "part", "again", "only"), "ada"),
        "owned": None,
    }
    assert (await api.trusted.get("/jobs/one", headers=DATA)).json()["actor"] == "ada"


async def test_a_single_user_has_no_log(api: Api) -> None:
    await api.submit()
    assert (await api.trusted.put("/secrets/KEY", json={"value": "hidden-value"})).status_code == 200
    assert await entries(api) == []


async def test_an_act_is_noted_before_it_is_done_and_its_failure_behind_it(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada = await member(api, AccessRole.ADMIN)
    pop_results_before = []
    store = api.plane.secrets.set

    async def set_secret(*given: Any, **named: Any) -> Any:
        pop_results_before.append((await entries(api))[-1]["action"])
        return await store(*given, **named)

    monkeypatch.setattr(api.plane.secrets, "set", set_secret)
    assert (await api.client.put("/secrets/KEY", json={"value": "hidden-value"}, headers=ada)).status_code == 200
    assert pop_results_before == ["set_secret"]
    assert (await api.client.delete("/secrets/OTHER", headers=ada)).status_code == 404
    token, stored, failing, failure = await entries(api)
    assert (token["action"], token["subject"], token["actor"], token["role"]) == ("create_token", "ada", "", "owner")
    facts = ("actor", "role", "namespace", "action", "subject", "address", "outcome", "failed")
    assert [stored[name] for name in facts] == ["ada", "admin", "data", "set_secret", "KEY", "127.0.0.1", "ok", None]
    assert (failing["outcome"], failing["failed"]) == ("secret_not_found", None)
    assert (failure["outcome"], failure["failed"]) == ("secret_not_found", failing["number"])
    assert "hidden-value" not in json.dumps(await entries(api))
    newest = await api.client.get("/audit", headers=ada, params={"limit": 1})
    assert newest.json() == [failure]


async def test_refusals_are_noted_once_a_minute_for_each_caller(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    bob = await member(api, AccessRole.VIEWER, "bob")
    for _ in range(3):
        assert (await api.client.put("/secrets/KEY", json={"value": "x"}, headers=bob)).status_code == 403
        assert (
            await api.client.put("/secrets/KEY", json={"value": "x"}, headers={"Authorization": "Bearer blx_no"})
        ).status_code == 401
    found = [(entry["actor"], entry["role"], entry["subject"], entry["outcome"]) for entry in (await entries(api))[1:]]
    assert found == [("bob", "viewer", "KEY", "forbidden"), ("", "", "KEY", "unauthenticated")]
    monkeypatch.setattr(trail, "REJECTION_LOG_SECONDS", 0.0)
    monkeypatch.setattr(trail, "MAX_TRACKED_REJECTIONS", 1)
    for secret in ("A", "B"):
        await api.client.put(f"/secrets/{secret}", json={"value": "x"}, headers=bob)
    assert [entry["subject"] for entry in (await entries(api))[3:]] == ["A", "B"]


async def test_who_is_sent_to_the_socket_was_not_refused(api: Api) -> None:
    await member(api, AccessRole.VIEWER, "bob")
    sent_on = await api.tcp.put("/secrets/KEY", json={"value": "x"})
    assert (sent_on.status_code, "blixard-socket" in sent_on.headers) == (401, True)
    assert [entry["action"] for entry in await entries(api)] == ["create_token"]


async def test_an_admin_reads_the_log_of_the_own_namespace_and_not_of_an_earlier_one(api: Api) -> None:
    ada = await member(api, AccessRole.ADMIN)
    await member(api, AccessRole.ADMIN, "of-default", "default")
    found = (await api.client.get("/audit", headers=ada)).json()
    assert [entry["subject"] for entry in found] == ["ada"]
    assert (await api.client.get("/audit", headers={**ada, **ALL})).status_code == 403
    assert [entry["subject"] for entry in await entries(api)] == ["ada", "of-default"]
    while not (await api.trusted.delete("/namespaces/data")).json()["done"]:
        pass
    await api.trusted.put("/namespaces/data")
    eve = await member(api, AccessRole.ADMIN, "eve")
    assert [entry["subject"] for entry in (await api.client.get("/audit", headers=eve)).json()] == ["eve"]
    assert (await entries(api))[0]["subject"] == "ada"  # for owners, it stays


async def test_a_restriction_of_default_hides_nothing_that_was_noted_before(api: Api) -> None:
    await member(api, AccessRole.ADMIN, "ada", "default")
    assert (await api.trusted.post("/namespaces/default", json={"is_restricted": True})).status_code == 200
    assert [entry["subject"] for entry in await entries(api, {})] == ["ada", "default"]


async def test_entries_cannot_be_changed_and_go_only_when_their_time_is_over(api: Api) -> None:
    await member(api, AccessRole.ADMIN)
    await member(api, AccessRole.ADMIN)
    database, audit = api.plane.database, api.plane.audit
    for sql in (
        "UPDATE audit SET actor = 'eve' RETURNING seq",
        "DELETE FROM audit RETURNING seq",
        "DELETE FROM audit WHERE seq = 1 RETURNING seq",
    ):
        with pytest.raises((BlixardError, apsw.Error)):
            await database.write(Statement("change_audit", sql))
    assert await audit.delete_expired() == {"audit": 0}
    periods = audit._retention.latest
    kept, periods["audit_retention"] = periods["audit_retention"], 1e-6
    await member(api, AccessRole.ADMIN, "short")
    assert await audit.delete_expired() == {"audit": 0}  # nothing is newer
    periods["audit_retention"] = kept
    await member(api, AccessRole.ADMIN, "last")
    assert await audit.delete_expired() == {"audit": 1}
    assert [entry["subject"] for entry in await entries(api)] == ["ada", "ada", "last"]


async def test_a_login_in_the_dashboard_is_noted(api: Api) -> None:
    secret = (await member(api, AccessRole.ADMIN))["Authorization"].partition(" ")[2]
    ours, ui = {"Sec-Fetch-Site": "same-origin"}, "http://127.0.0.1:3020/ui/"
    assert (await api.client.post(f"{ui}login", data={"token": "wrong"}, headers=ours)).status_code == 401
    assert (await api.client.post(f"{ui}login", data={"token": secret}, headers=ours)).status_code == 303
    found = [(entry["action"], entry["actor"], entry["outcome"]) for entry in (await entries(api))[1:]]
    assert found == [("sign_in", "", "unauthenticated"), ("sign_in", "ada", "ok")]
    page = (await api.client.get(f"{ui}audit")).text
    assert page.count('id="entry-') == 2, page  # a wrong token belongs to no namespace but `default`
    assert "create token" in page


async def test_a_namespace_sees_what_an_owner_changes_about_it(api):
    admin = await member(api, AccessRole.ADMIN)
    assert (await api.trusted.post("/namespaces/data/quota", json={"running": 2})).status_code == 200
    assert (await api.trusted.post("/namespaces/data", json={})).status_code == 200
    own = (await api.client.get("/audit", headers=admin, params={"after": 0})).json()
    for log in (own, await entries(api, {})):
        changes = [(each["action"], each["outcome"] == "ok") for each in log if each["subject"] == "data"]
        assert changes == [("set_quota", True), ("set_namespace", True)]
