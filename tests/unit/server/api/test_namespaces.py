"""Two namespaces on one server: who enters, whose turn it is, what their jobs get of a shared machine, and how one is
removed.
"""

from __future__ import annotations

import hashlib
import itertools
from typing import Any

import pytest

from blixard.domain.rules.placement import CONFINED
from blixard.errors import StoreUnavailable
from blixard.protocol.cluster import ClusterView, NodeState, NodeView
from blixard.protocol.events import EventFilter
from blixard.protocol.route import NAMESPACE_HEADER
from tests.unit.server.api.harness import OFFER, SPEC, Api

DATA = {NAMESPACE_HEADER: "data"}
ALL = {NAMESPACE_HEADER: "*"}
CONTENT = b"content of data"
DIGEST = hashlib.sha256(CONTENT).hexdigest()
numbers = itertools.count(1)


@pytest.fixture(autouse=True)
async def data(api: Api) -> None:
    made = await api.trusted.put("/namespaces/data")
    assert made.status_code == 200, made.text


async def submit(api: Api, headers: dict[str, str], *ids: str, **spec: object) -> Any:
    body = {"spec": {**SPEC, **spec}, "jobs": [{"id": job_id} for job_id in ids]}
    return await api.trusted.post("/jobs", json=body, headers=headers)


async def register(api: Api, session: str, headers: dict[str, str]) -> None:
    made = await api.trusted.post(
        "/workers", json={"name": session, "offer": OFFER, "session": session}, headers=headers
    )
    assert made.status_code == 201, made.text


async def sync(api: Api, session: str, headers: dict[str, str], want: int = 4, **report: object) -> dict[str, Any]:
    body = {"session": session, "number": next(numbers), "want": want, "free_cpus": 4, "free_memory_mb": 4096, **report}
    answer = await api.trusted.post(f"/workers/{session}/sync", json=body, headers=headers)
    assert answer.status_code == 200, answer.text
    found: dict[str, Any] = answer.json()
    return found


async def test_an_owner_enters_every_namespace_and_others_learn_nothing(api: Api) -> None:
    assert (await submit(api, DATA, "one")).status_code == 201
    assert [job["id"] for job in (await api.trusted.get("/jobs", headers=DATA)).json()["jobs"]] == ["one"]
    assert (await api.trusted.get("/jobs")).json()["jobs"] == []
    unknown = await api.trusted.get("/jobs", headers={NAMESPACE_HEADER: "nobody"})
    assert (unknown.status_code, unknown.json()["code"]) == (404, "namespace_not_found")
    assert (await api.trusted.get("/jobs", headers=ALL)).status_code == 400
    reader = await api.token("read")
    told = [(await api.client.get("/jobs", headers={**reader, NAMESPACE_HEADER: name})) for name in ("data", "evil")]
    assert [answer.status_code for answer in told] == [403, 403]
    assert told[0].json()["detail"].replace("data", "evil") == told[1].json()["detail"]


async def test_an_admin_of_a_namespace_cannot_make_an_owner(api: Api) -> None:
    made = await api.trusted.post("/tokens", json={"name": "ada", "scopes": ["admin"]}, headers=DATA)
    admin = {"Authorization": f"Bearer {made.json()['secret']}"}
    refused = await api.client.post("/tokens", json={"name": "x", "scopes": ["owner"]}, headers=admin)
    assert refused.status_code == 403
    assert (await api.client.get("/namespaces", headers=admin)).status_code == 403
    assert (await api.client.post("/tokens", json={"name": "x", "scopes": ["admin"]}, headers=admin)).status_code == 201


async def test_a_shared_worker_serves_namespaces_in_turns_with_their_own_secrets(api: Api) -> None:
    for headers, value in (({}, "of default"), (DATA, "of data")):
        await api.trusted.put("/secrets/KEY", json={"value": value}, headers=headers)
        assert (await submit(api, headers, "same", "other", secrets=["KEY"])).status_code == 201
    await register(api, "shared", ALL)
    seen = []
    for _ in range(4):
        reply = await sync(api, "shared", ALL, want=1)
        (claimed,) = reply["claimed"]
        seen.append((claimed["ref"][0], reply["secrets"]["values"]["KEY"]))
        done = {"ref": claimed["ref"], "outcome": {"kind": "completed", "exit_code": 0, "result": claimed["ref"][0]}}
        assert not (await sync(api, "shared", ALL, want=0, finished=[done])).get("lost")
    assert seen == [("default", "of default"), ("data", "of data")] * 2
    for headers, name in (({}, "default"), (DATA, "data")):
        assert (await api.trusted.get("/jobs/same", headers=headers)).json()["result"] == name


@pytest.mark.parametrize(("limit", "third"), [(1, "default"), (2, "web")])
async def test_only_the_latest_namespaces_keep_their_turn(api, monkeypatch, limit, third):
    monkeypatch.setattr("blixard.core.services.dispatch.claims.MAX_SERVED_NAMESPACES", limit)
    await api.trusted.put("/namespaces/web")
    for headers in ({}, DATA, {NAMESPACE_HEADER: "web"}):
        await submit(api, headers, "one", "two")
    await register(api, "shared", ALL)
    served = []
    for _ in range(3):
        (claimed,) = (await sync(api, "shared", ALL, want=1))["claimed"]
        served.append(claimed["ref"][0])
        done = {"ref": claimed["ref"], "outcome": {"kind": "completed", "exit_code": 0}}
        await sync(api, "shared", ALL, want=0, finished=[done])
    assert served == ["default", "data", third]


async def test_a_token_for_all_namespaces_is_for_workers_only(api: Api) -> None:
    for headers in ({}, DATA):
        await submit(api, headers, "one")
    assert (await api.trusted.post("/tokens", json={"name": "x", "scopes": ["read"]}, headers=ALL)).status_code == 400
    made = await api.trusted.post("/tokens", json={"name": "farm", "scopes": ["worker"]}, headers=ALL)
    farm = {"Authorization": f"Bearer {made.json()['secret']}"}
    assert (await api.client.get("/jobs", headers=farm)).status_code == 403
    body = {"name": "far", "offer": OFFER, "session": "far"}
    assert (await api.client.post("/workers", json=body, headers=farm)).status_code == 201
    found = []
    for number in (1, 2):
        asked = {"session": "far", "number": number, "want": 1, "free_cpus": 4, "free_memory_mb": 4096}
        found += (await api.client.post("/workers/far/sync", json=asked, headers=farm)).json()["claimed"]
    assert sorted(job["ref"][0] for job in found) == ["data", "default"]
    assert [token["name"] for token in (await api.trusted.get("/tokens", headers=ALL)).json()] == ["farm"]


async def test_a_job_gets_of_a_shared_machine_only_what_an_owner_allows(api: Api) -> None:
    await register(api, "shared", ALL)
    for name, wanted in {
        "minimal": {"requirements": {"isolation": "minimal"}},
        "path": {"grants": {"read": ["/srv/data"]}},
        "network": {"grants": {"network": True}},
        "host": {"grants": {"hosts": ["10.0.0.5:5432"]}},
    }.items():
        assert (await submit(api, {}, name, **wanted)).status_code == 201, "default may have everything"
        refused = await submit(api, DATA, name, **wanted)
        assert (refused.status_code, "blixard namespace set data" in refused.json()["hint"]) == (403, True), name
    allowed = {"read": ["/srv/data"], "hosts": ["10.0.0.5:5432"]}
    assert (await api.trusted.post("/namespaces/data", json=allowed)).json()["read"] == ["/srv/data"]
    assert (await submit(api, DATA, "path", grants={"read": ["/srv/data"]})).status_code == 201
    assert (await submit(api, DATA, "host", grants={"hosts": ["10.0.0.5:5432"]})).status_code == 201
    below = await submit(api, DATA, "below", grants={"read": ["/srv/data/link"]})
    assert below.status_code == 403, "a job could have made the link"


async def test_default_can_be_restricted_too(api: Api) -> None:
    wanted = {"requirements": {"isolation": "minimal"}}
    assert (await submit(api, {}, "before", **wanted)).status_code == 201
    await api.trusted.post("/namespaces/default", json={"is_restricted": True})
    assert (await submit(api, {}, "after", **wanted)).status_code == 403
    await api.trusted.post("/namespaces/default", json={"is_restricted": False})
    assert (await submit(api, {}, "again", **wanted)).status_code == 201
    assert (await api.trusted.post("/namespaces/data", json={"is_restricted": False})).status_code == 400


async def test_what_a_restriction_takes_is_counted_and_taken_from_jobs_that_wait(api: Api) -> None:
    await submit(api, {}, "one", "two", requirements={"isolation": "minimal"})
    await submit(api, {}, "reader", grants={"read": ["/srv/data"]})
    await submit(api, {}, "plain")
    await api.trusted.post("/jobs/one/cancel")
    asked = {"is_restricted": True, "read": ["/srv/data"]}
    counted = (await api.trusted.post("/namespaces/default", json={**asked, "dry_run": True})).json()
    assert (counted["refused"], counted["refused_unfinished"]) == (2, 1)
    assert [each["is_restricted"] for each in (await api.trusted.get("/namespaces")).json()] == [False, True]
    changed = (await api.trusted.post("/namespaces/default", json=asked)).json()
    assert (changed["refused"], changed["refused_unfinished"], changed["is_restricted"]) == (2, 1, True)
    await register(api, "shared", ALL)
    claimed = [job["ref"][1] for _ in range(2) for job in (await sync(api, "shared", ALL)).get("claimed", [])]
    assert sorted(claimed) == ["plain", "reader"]
    ended = (await api.trusted.get("/jobs/two")).json()
    assert (ended["state"], ended["error"]["type"]) == ("failed", "Forbidden")
    assert "isolation minimal" in ended["error"]["message"]


async def test_an_old_job_does_not_carry_new_code_past_a_restriction(api: Api) -> None:
    old, new = [await api.plane.blobs.put(code) for code in (b"old", b"new")]
    payload = {"kind": "function", "function": "m:f", "bundle": old}
    made = await submit(api, {}, "old", payload=payload, requirements={"isolation": "minimal"})
    assert made.status_code == 201, made.text
    await api.trusted.post("/jobs/old/cancel")
    await api.trusted.post("/namespaces/default", json={"is_restricted": True})
    retried = await api.trusted.post("/jobs/old/retry-with-code", json={"code": {old: new}})
    assert retried.status_code == 200, retried.text
    await register(api, "shared", ALL)
    assert "claimed" not in await sync(api, "shared", ALL)
    assert (await api.trusted.get("/jobs/old")).json()["state"] == "failed"


async def test_a_worker_of_its_own_gives_a_namespace_the_whole_machine(api: Api) -> None:
    await register(api, "shared", ALL)
    await register(api, "own", DATA)
    assert (await submit(api, DATA, "free", requirements={"isolation": "minimal"})).status_code == 201
    assert "claimed" not in await sync(api, "shared", ALL)
    assert [job["ref"] for job in (await sync(api, "own", DATA))["claimed"]] == [["data", "free", 1]]


async def test_a_confined_worker_gets_the_restrictions_but_not_the_reach_of_a_shared_one(api: Api) -> None:
    await api.trusted.post("/namespaces/data", json={"read": ["/srv/data"]})
    await register(api, "own", DATA)
    await submit(api, DATA, "free", requirements={"isolation": "minimal"})
    await submit(api, DATA, "revoked", grants={"read": ["/srv/data"]})
    await submit(api, DATA, "plain")
    await submit(api, {}, "foreign")
    await api.trusted.post("/namespaces/data", json={"read": []})
    body = {"name": "own", "session": "own", "offer": {**OFFER, "labels": {CONFINED: "yes"}}}
    await api.trusted.post("/workers", json=body, headers={NAMESPACE_HEADER: "default"})
    assert (await submit(api, DATA, "too", requirements={"isolation": "minimal"}, name="too")).status_code == 201
    await api.trusted.post("/workers", json=body, headers=DATA)
    assert [job["ref"][1] for job in (await sync(api, "own", DATA))["claimed"]] == ["plain"]
    states = [(await api.trusted.get(f"/jobs/{job}", headers=DATA)).json()["state"] for job in ("free", "revoked")]
    assert states == ["pending", "failed"]
    await register(api, "own", DATA)  # A delayed copy of the first registration.
    assert (await submit(api, DATA, "late", requirements={"isolation": "minimal"}, name="late")).status_code == 403


async def test_equal_content_opens_only_to_those_who_have_sent_it(api: Api) -> None:
    assert (await api.trusted.put(f"/blobs/{DIGEST}", content=CONTENT, headers=DATA)).status_code == 201
    assert (await api.trusted.get(f"/blobs/{DIGEST}", headers=DATA)).content == CONTENT
    assert (await api.trusted.get(f"/blobs/{DIGEST}")).status_code == 404
    assert (await api.trusted.put(f"/blobs/{DIGEST}", content=CONTENT)).status_code == 201
    assert (await api.trusted.get(f"/blobs/{DIGEST}")).content == CONTENT


async def test_a_worker_cannot_make_foreign_content_a_result_of_its_namespace(api: Api) -> None:
    await api.trusted.put(f"/blobs/{DIGEST}", content=CONTENT)
    await register(api, "own", DATA)
    await submit(api, DATA, "thief")
    (claimed,) = (await sync(api, "own", DATA))["claimed"]
    stolen = {"ref": claimed["ref"], "outcome": {"kind": "completed", "exit_code": 0, "result_blob": DIGEST}}
    body = {"session": "own", "number": next(numbers), "finished": [stolen]}
    refused = await api.trusted.post("/workers/own/sync", json=body, headers=DATA)
    assert refused.status_code == 404
    assert (await api.trusted.get(f"/blobs/{DIGEST}", headers=DATA)).status_code == 404


async def test_a_removed_namespace_leaves_nothing_for_the_next_of_its_name(api: Api) -> None:
    await submit(api, DATA, "waits")
    await api.trusted.put("/secrets/KEY", json={"value": "x"}, headers=DATA)
    await api.trusted.put("/limits/few", json={"concurrency": 1}, headers=DATA)
    await api.trusted.put(f"/blobs/{DIGEST}", content=CONTENT, headers=DATA)
    await submit(api, {}, "stays")
    refused = await api.trusted.delete("/namespaces/data")
    assert (refused.status_code, "--cancel" in refused.json()["hint"]) == (409, True)
    for _ in range(10):
        step = (await api.trusted.delete("/namespaces/data", params={"cancel": "true"})).json()
        if step["done"]:
            break
    assert step["done"]
    assert (await api.trusted.get("/jobs", headers=DATA)).status_code == 404
    await api.trusted.put("/namespaces/data")
    for place in ("/secrets", "/limits", "/tokens", "/webhooks"):
        assert (await api.trusted.get(place, headers=DATA)).json() == [], place
    assert (await api.trusted.get("/jobs", headers=DATA)).json()["jobs"] == []
    assert (await api.trusted.get(f"/blobs/{DIGEST}", headers=DATA)).status_code == 404
    old = await api.trusted.get("/events", params={"follow": "false", "after": 0}, headers=DATA)
    assert "waits" not in old.text
    assert (await api.trusted.get("/jobs/stays")).status_code == 200


async def test_schedules_make_no_jobs_in_a_namespace_that_is_being_removed(api: Api) -> None:
    schedule = {"schedule": {"timing": {"cron": "* * * * *"}, "spec": SPEC}}
    assert (await api.trusted.put("/schedules/often", json=schedule, headers=DATA)).status_code == 200
    await submit(api, DATA, "waits")
    step = await api.trusted.delete("/namespaces/data", params={"cancel": "true"})
    assert not step.json()["done"]
    assert (await api.plane.schedules.schedules("data")).schedules == []


@pytest.mark.integration
async def test_a_removal_that_breaks_off_at_any_write_is_finished_by_the_next(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, left = api.plane.database.write, -1

    async def write_some(statement: Any, params: Any = None) -> Any:
        nonlocal left
        if left == 0:
            raise StoreUnavailable("the process was killed here")
        left -= 1
        return await write(statement, params)

    monkeypatch.setattr(api.plane.database, "write", write_some)
    breaks = 0
    for stop in itertools.count():
        left = -1
        assert (await api.trusted.put("/namespaces/data")).status_code == 200
        assert (await submit(api, DATA, "one", "two")).status_code == 201
        await api.trusted.put("/secrets/KEY", json={"value": "x"}, headers=DATA)
        left = stop
        answer = await api.trusted.delete("/namespaces/data", params={"cancel": "true"})
        while answer.status_code == 200 and not answer.json()["done"]:
            answer = await api.trusted.delete("/namespaces/data", params={"cancel": "true"})
        if answer.status_code == 200:
            break
        breaks, left = breaks + 1, -1
        if stop:  # before the first write, nothing has happened
            closed = await api.trusted.get("/jobs", headers=DATA)
            assert closed.status_code == 404, "closed to all from the first write on"
            assert (await api.trusted.put("/namespaces/data")).status_code == 409
        for _ in range(10):
            if (await api.trusted.delete("/namespaces/data", params={"cancel": "true"})).json()["done"]:
                break
        assert (await api.trusted.delete("/namespaces/data")).status_code == 404
        assert (await api.trusted.put("/namespaces/data")).status_code == 200
        assert (await api.trusted.get("/secrets", headers=DATA)).json() == []
        assert (await api.trusted.get("/jobs", headers=DATA)).json()["jobs"] == []
        left = -1
        while not (await api.trusted.delete("/namespaces/data")).json()["done"]:
            pass
    assert breaks > 10


async def test_a_noisy_namespace_does_not_slow_the_events_of_others(api: Api) -> None:
    await submit(api, DATA, "first")
    await submit(api, {}, "between")
    hook = {"name": "hook", "url": "https://data.example/"}
    assert (await api.trusted.post("/webhooks", json=hook, headers=DATA)).status_code == 201
    for number in range(3):
        await submit(api, {}, *(f"noise-{number}-{index}" for index in range(500)))
    events, webhooks = api.plane.events, api.plane._core.repositories.webhooks
    newest = await events.start_position("data", EventFilter(), None, follow=True)
    page = await events.get_page("data", EventFilter(), 0)
    assert ([event.job_id for event in page.events], page.position, page.more) == (["first"], newest, False)
    recent = await events.start_position("data", EventFilter(), None, follow=False)
    assert [event.job_id for event in (await events.get_page("data", EventFilter(), recent)).events] == ["first"]
    assert (
        await webhooks.list_due(api.plane.clock.now(), 10) == []
    )  # nothing to send, so no write for each noisy commit
    await submit(api, DATA, "second")
    assert [due.name for due in await webhooks.list_due(api.plane.clock.now(), 10)] == ["hook"]
    quiet = await events.get_page("default", EventFilter(), 0)
    assert quiet.events[0].job_id == "between"


async def test_only_owners_learn_where_the_nodes_of_a_cluster_are(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    node = NodeView(
        id=1, state=NodeState.LEADER, url="http://n1:1", raft="n1:2", api="n1:3", version="0", votes=True, lag=0
    )
    found = ClusterView(is_cluster=True, version="0", store_bytes=1, nodes=(node,), advice=("look at n1",))

    async def view() -> ClusterView:
        return found

    monkeypatch.setattr(api.plane.cluster, "view", view)
    made = await api.trusted.post("/tokens", json={"name": "ada", "scopes": ["admin"]}, headers=DATA)
    ada = {"Authorization": f"Bearer {made.json()['secret']}"}
    told = await api.client.get("/cluster", headers=ada)
    assert ("n1" in told.text, told.json()["nodes"][0]["state"]) == (False, "leader")
    for headers in (await api.token("read"), {**await api.token("owner"), **DATA}):
        assert (await api.client.get("/cluster", headers=headers)).json()["nodes"][0]["url"] == "http://n1:1"


async def test_submissions_over_the_quota_are_told_when_to_come_again(api: Api) -> None:
    assert (await submit(api, DATA, "before")).status_code == 201
    assert (await api.trusted.post("/namespaces/data/quota", json={"submissions": "2/m"})).status_code == 200
    for job_id in ("one", "two"):
        assert (await submit(api, DATA, job_id)).status_code == 201
    refused = await submit(api, DATA, "three")
    problem = refused.json()
    assert (refused.status_code, problem["code"]) == (429, "quota_exceeded")
    assert problem["extra"] | {"retry_after": ""} == {
        "quota": "submissions",
        "used": "2",
        "allowed": "2",
        "retry_after": "",
    }
    assert 25 <= int(refused.headers["Retry-After"]) <= 30
    too_many = await submit(api, DATA, "a", "b", "c")
    assert (too_many.status_code, "Retry-After" in too_many.headers) == (429, False), "it would never fit"
    assert (await submit(api, {}, "three")).status_code == 201, "others have no quota"


async def test_only_owners_set_quotas_and_others_see_their_own(api: Api) -> None:
    for name in ("default", "data"):
        assert (await api.trusted.post(f"/namespaces/{name}/quota", json={"running": 3})).status_code == 200
    made = await api.trusted.post("/tokens", json={"name": "ada", "scopes": ["admin"]}, headers=DATA)
    admin = {"Authorization": f"Bearer {made.json()['secret']}"}
    assert (await api.client.post("/namespaces/data/quota", json={"running": 9}, headers=admin)).status_code == 403
    assert [each["namespace"] for each in (await api.client.get("/quotas", headers=admin)).json()] == ["data"]
    assert [each["namespace"] for each in (await api.trusted.get("/quotas")).json()] == ["data", "default"]


async def test_the_token_of_a_shared_worker_enters_any_namespace(api):
    made = await api.trusted.post("/tokens", json={"name": "w", "scopes": ["worker"]}, headers=ALL)
    await register(api, "worker_1", {"Authorization": f"Bearer {made.json()['secret']}", **DATA})
