"""Every route's ordinary use."""

from __future__ import annotations

import asyncio
import hashlib
import inspect
import itertools
import os
import re
from collections.abc import AsyncIterator
from operator import attrgetter
from typing import get_type_hints

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from blixard.domain.job_io.log import LogRecord
from blixard.domain.lease import AttemptRef, SyncRequest
from blixard.domain.state_machine import WAITING, StateWord
from blixard.errors import StoreUnavailable
from blixard.protocol import routes
from blixard.protocol.jobs import JobDetail, JobFilter, JobPage
from blixard.protocol.workers import LogBatch
from blixard.server.api.blobs import find_range
from tests.unit.server.api.harness import Api


def test_a_route_and_the_method_that_serves_it_agree(api: Api) -> None:
    for route in (route for route in routes.ROUTES if route.served_by):
        method = attrgetter(route.served_by)(api.plane)
        given = [route.request] if route.request is not routes.NOTHING else []
        named, query = re.findall(r"{\w+}", route.path), get_type_hints(route.query)
        taken = inspect.signature(method).parameters.values()
        kinds = get_type_hints(method)
        assert kinds["return"] == route.reply, route.name
        assert [kinds[each.name] for each in taken if each.kind is not each.KEYWORD_ONLY] == [
            str,
            *(str for _ in named),
            *given,
        ], route.name
        assert {name: kinds.get(name) for name in query} == query, route.name


async def test_requests_know_the_words_for_states_that_pages_show(api: Api) -> None:
    spec = {"name": "wait", "payload": {"kind": "command", "argv": ["true"]}}
    await api.client.post(
        "/jobs", json={"spec": spec, "jobs": [{"id": "one"}, {"id": "two", "after": [{"job": "one"}]}]}
    )

    listed = {word: len((await api.client.get("/jobs", params={"state": word})).json()["jobs"]) for word in StateWord}
    body = {"action": "cancel", "where": {"states": ["waiting"]}, "dry_run": True}
    matched = (await api.client.post(routes.BULK.path, json=body)).json()["matched"]

    assert {word: count for word, count in listed.items() if count} == {"waiting": 2, "pending": 1, "blocked": 1}
    assert matched == {"pending": 1, "blocked": 1}
    assert JobFilter(states=("waiting",)) == JobFilter(states=WAITING)
    assert (await api.client.get("/jobs", params={"state": "asleep"})).status_code == 400


async def test_submitted_jobs_are_found_by_id_and_in_listings(api: Api) -> None:
    body = {
        "spec": {"name": "greet", "payload": {"kind": "command", "argv": ["echo"]}, "tags": ["a"]},
        "jobs": [{"id": "one", "arguments": ["x", {"é": 1.5}]}, {"id": "two"}],
    }
    response = await api.client.post("/jobs", json=body)

    assert response.status_code == 201
    assert response.json() == {"ids": ["one", "two"], "created": 2}
    detail = msgspec.json.decode((await api.client.get("/jobs/one")).content, type=JobDetail)
    assert msgspec.json.decode(detail.arguments) == ["x", {"é": 1.5}]
    page = msgspec.json.decode((await api.client.get("/jobs", params={"tag": "a"})).content, type=JobPage)
    assert [job.id for job in page.jobs] == ["two", "one"]


async def test_a_repeated_submission_is_the_same_job(api: Api) -> None:
    body = {"spec": {"name": "greet", "payload": {"kind": "command", "argv": ["true"]}}, "jobs": [{"id": "one"}]}
    await api.client.post("/jobs", json=body)

    assert (await api.client.post("/jobs", json=body)).json() == {"ids": ["one"], "created": 0}


async def test_a_listing_goes_on_at_its_cursor(api: Api) -> None:
    ids = await api.submit(5)
    seen: list[str] = []
    cursor: str | None = None
    while True:
        params = {"limit": "2", "state": "pending"} | ({"cursor": cursor} if cursor else {})
        page = msgspec.json.decode((await api.client.get("/jobs", params=params)).content, type=JobPage)
        seen += [job.id for job in page.jobs]
        cursor = page.cursor
        if cursor is None:
            break
    assert seen == ids[::-1]


async def test_states_may_be_repeated_in_a_filter(api: Api) -> None:
    first, second = await api.submit(2)
    await api.client.post(f"/jobs/{first}/cancel")

    both = await api.client.get("/jobs", params=[("state", "pending"), ("state", "cancelled")])
    only = await api.client.get("/jobs", params=[("state", "cancelled")])

    assert [job["id"] for job in both.json()["jobs"]] == [second, first]
    assert [job["id"] for job in only.json()["jobs"]] == [first]


async def test_a_cancelled_job_can_be_retried_and_tells_its_story(api: Api) -> None:
    (job,) = await api.submit()

    assert (await api.client.post(f"/jobs/{job}/cancel")).json() == {"id": job, "state": "cancelled"}
    assert (await api.client.post(f"/jobs/{job}/retry")).json()["state"] == "pending"
    events = (await api.client.get(f"/jobs/{job}/events")).json()
    assert [event["type"] for event in events] == ["submitted", "cancelled", "reopened"]
    why = (await api.client.get(f"/jobs/{job}/why")).json()
    assert [reason["code"] for reason in why["reasons"]] == ["no_workers"]


async def test_wait_answers_with_what_has_ended_and_what_is_unknown(api: Api) -> None:
    (job,) = await api.submit()
    await api.client.post(f"/jobs/{job}/cancel")

    reply = (await api.client.post("/jobs/wait", json={"ids": [job, "nobody"], "wait": 0})).json()

    assert [ended["id"] for ended in reply["ended"]] == [job]
    assert reply["unknown"] == ["nobody"]


async def test_a_batch_is_opened_filled_read_and_cancelled(api: Api) -> None:
    opened = await api.client.post("/batches", json={"name": "m", "identity": "a" * 64, "total": 2})
    assert opened.status_code == 200
    batch = opened.json()["id"]
    body = {
        "spec": {"name": "greet", "payload": {"kind": "command", "argv": ["true"]}},
        "jobs": [{}, {}],
        "batch": batch,
        "first_index": 0,
    }
    assert (await api.client.post("/jobs", json=body)).status_code == 201

    shown = (await api.client.get(f"/batches/{batch}")).json()
    assert shown["submitted"] == 2
    assert (await api.client.get("/batches")).json() == [shown]
    assert (await api.client.get("/batches", params={"before": shown["created_at"]})).json() == []
    assert (await api.client.get("/batches", params={"limit": 0})).status_code == 400
    assert (await api.client.post(f"/batches/{batch}/cancel")).json() == {"id": batch, "cancelled": 2}
    results = (await api.client.get(f"/batches/{batch}/results", params={"after": 0, "limit": 10, "wait": 1})).json()
    assert [result["state"] for result in results["results"]] == ["cancelled", "cancelled"]
    assert results["done"] is True


async def test_a_worker_runs_a_job_by_registering_syncing_and_saying_good_bye(api: Api) -> None:
    (job,) = await api.submit()
    session = await api.register()
    numbers = itertools.count(1)
    claim = {"session": session, "number": next(numbers), "want": 1, "free_cpus": 4, "free_memory_mb": 4096}

    reply = (await api.client.post(f"/workers/{session}/sync", json=claim)).json()

    (claimed,) = reply["claimed"]
    assert claimed["ref"] == ["default", job, 1]
    assert reply["specs"][str(claimed["spec"])]["name"] == "greet"
    ref = AttemptRef("default", job, 1)
    logged = LogBatch(ref=ref, offset=0, records=[LogRecord(1, "stdout", b"hello\n")], ended=True)
    packed = await api.client.post(
        f"/workers/{session}/logs",
        content=msgspec.msgpack.encode([logged]),
        headers={"content-type": routes.MSGPACK},
    )
    assert packed.status_code == 204
    report = {
        "session": session,
        "number": next(numbers),
        "finished": [{"ref": claimed["ref"], "outcome": {"kind": "completed", "exit_code": 0, "result": 42}}],
    }
    reported = await api.client.post(f"/workers/{session}/sync", json=report)
    assert reported.status_code == 200, reported.text
    detail = (await api.client.get(f"/jobs/{job}")).json()
    assert (detail["state"], detail["result"]) == ("completed", 42)
    assert b"hello\n" in (await api.client.get(f"/jobs/{job}/logs", headers={"accept": routes.MSGPACK})).content
    logs = (await api.client.get(f"/jobs/{job}/logs")).json()
    assert logs["entries"][0]["data"] == "aGVsbG8K"
    assert (await api.client.delete(f"/workers/{session}")).status_code == 204
    assert (await api.client.get("/workers")).json() == []


async def test_a_worker_is_drained(api: Api) -> None:
    session = await api.register()

    assert (await api.client.post(f"/workers/{session}/drain")).json()["state"] == "draining"
    assert [worker["state"] for worker in (await api.client.get("/workers")).json()] == ["draining"]


@pytest.mark.parametrize("size", [0, 1, 3 * 1024 * 1024 + 1])
async def test_a_blob_comes_back_as_it_was(api: Api, size: int) -> None:
    content = bytes(index % 251 for index in range(1000)) * (size // 1000 + 1)
    content = content[:size]
    digest = hashlib.sha256(content).hexdigest()

    assert (await api.client.head(f"/blobs/{digest}")).status_code == 404
    assert (await api.client.put(f"/blobs/{digest}", content=content)).status_code == 201
    head = await api.client.head(f"/blobs/{digest}")
    assert (head.status_code, head.headers["content-length"], head.content) == (200, str(size), b"")
    assert (await api.client.get(f"/blobs/{digest}")).content == content


async def test_a_blob_is_read_in_parts_and_not_sent_again(api: Api) -> None:
    content = bytes(range(100))
    digest = hashlib.sha256(content).hexdigest()
    path = f"/blobs/{digest}"
    await api.client.put(path, content=content)
    part = await api.client.get(path, headers={"Range": "bytes=90-200", "If-Range": f'"{digest}"'})
    assert (part.status_code, part.headers["content-range"], part.content) == (206, "bytes 90-99/100", content[90:])
    assert (await api.client.get(path, headers={"Range": "bytes=1-2", "If-Range": '"x"'})).content == content
    beyond = await api.client.get(path, headers={"Range": "bytes=100-"})
    assert (beyond.status_code, beyond.headers["content-range"]) == (416, "bytes */100")
    for known in (f'"{digest}"', f'W/"{digest}"', f'"x", "{digest}"', "*"):
        kept = await api.client.get(path, headers={"If-None-Match": known})
        assert (kept.status_code, kept.content) == (304, b"")
    assert (await api.client.get(path, headers={"If-None-Match": '"x"'})).content == content
    assert (await api.client.get(path, headers={"If-Match": '"x"'})).status_code == 412
    for wanted in (f'"{digest}"', "*"):
        assert (await api.client.get(path, headers={"If-Match": wanted})).content == content


async def test_a_store_that_fails_before_a_blob_begins_is_a_problem(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    digest = await api.plane.blobs.put(b"content")

    async def fail(digest: str, part: range) -> AsyncIterator[bytes]:
        raise StoreUnavailable(f"nobody has {part} of {digest}")
        yield b""

    monkeypatch.setattr(api.plane.blobs, "read", fail)
    refused = await api.client.get(f"/blobs/{digest}")
    assert (refused.status_code, refused.json()["code"]) == (503, "store_unavailable")


@given(st.integers(0, 30), st.integers(0, 40), st.integers(0, 40))
def test_every_range_is_what_rfc_9110_says(size: int, first: int, last: int) -> None:
    whole = list(range(size))
    assert list(find_range(f"bytes={first}-", size)) == whole[first:]
    assert list(find_range(f"bytes=-{last}", size)) == whole[max(0, size - last) :]
    assert list(find_range(f"bytes={first}-{last}", size)) == (whole[first : last + 1] if first <= last else whole)
    for unknown in ("", "bytes=-", "lines=1-2", f"bytes={first}-{last},1-2", f"bytes={first}"):
        assert list(find_range(unknown, size)) == whole


async def test_everything_that_can_be_read_answers_to_head(api: Api) -> None:
    """Monitors ask so whether the server is there."""
    for route in routes.ROUTES:
        if route.method == "GET" and "{" not in route.path and "event" not in route.name:
            read, asked = await api.client.get(route.path), await api.client.head(route.path)
            assert (asked.status_code, asked.content) == (read.status_code, b""), route.name
            assert asked.headers["content-type"] == read.headers["content-type"]


async def test_prometheus_finds_the_metrics_where_it_asks_by_default(api: Api) -> None:
    assert "blixard_jobs" in (await api.client.get("http://127.0.0.1:3020/metrics")).text


async def test_a_blob_that_is_not_sent_again_is_not_collected_before_a_job_names_it(api: Api) -> None:
    digest = await api.plane.blobs.put(b"of last week")
    path = await api.plane.blobs.open_path(digest)
    assert path is not None
    os.utime(path, (1, 1))
    assert (await api.client.head(f"/blobs/{digest}")).status_code == 200
    assert (await api.plane.maintenance.prune_now())["blobs"] == 0


async def test_tokens_are_made_listed_and_revoked(api: Api) -> None:
    made = await api.trusted.post("/tokens", json={"name": "ci", "scopes": ["read"], "expires_in": 60})
    assert made.status_code == 201
    token = made.json()["token"]["id"]

    assert [view["id"] for view in (await api.trusted.get("/tokens")).json()] == [token]
    assert (await api.trusted.delete(f"/tokens/{token}")).json()["revoked_at"] is not None


async def test_the_server_tells_of_itself(api: Api) -> None:
    await api.submit(3)

    assert (await api.client.get("/stats")).json()["jobs"] == {"pending": 3}
    assert (await api.client.get("/health/live")).json()["status"] == "ok"
    assert (await api.client.get("/health/ready")).json()["checks"] == {"store": "ok"}
    assert set((await api.client.post("/prune")).json().values()) == {0}


@pytest.mark.parametrize(
    ("body", "status", "is_kept"),
    [
        ('{"dry_run": true}', 200, True),
        ('{"dry_run": "yes"}', 400, True),
        ('{"dry_run": true, "dry_run": false}', 400, True),
        ('{"dryRun": true}', 400, True),
        ("dry_run=true", 400, True),
        ('{"dry_run": false, "other": 1}', 400, True),
        ("null", 400, True),
        ('{"dry_run": false}', 200, False),
        ("", 200, False),
    ],
)
async def test_prune_honors_dry_run(
    api: Api, monkeypatch: pytest.MonkeyPatch, body: str, status: int, is_kept: bool
) -> None:
    (job,) = await api.submit()
    await api.client.post(f"/jobs/{job}/cancel")
    later = api.plane.clock.now() + 40 * 86400 * 1_000_000
    monkeypatch.setattr(api.plane.clock, "now", lambda: later)

    response = await api.client.post("/prune", content=body)

    assert response.status_code == status
    assert response.is_error or response.json()["jobs"] == 1
    assert (await api.client.get(f"/jobs/{job}")).is_success == is_kept


async def test_a_closed_store_is_not_ready(api: Api) -> None:
    await api.plane.database.close()

    response = await api.client.get("/health/ready")

    assert response.status_code == 503
    assert response.headers["retry-after"] == "1"
    assert response.json()["code"] == "store_unavailable"


async def test_metrics_count_what_happened(api: Api) -> None:
    await api.submit()
    await api.client.get("/jobs/nobody")
    session = await api.register()
    claim = {"session": session, "number": 1, "want": 1, "free_cpus": 4, "free_memory_mb": 4096}
    await api.client.post(f"/workers/{session}/sync", json=claim)

    lines = (await api.client.get("/metrics")).text.splitlines()

    assert 'blixard_http_requests_total{route="submit",status="201"} 1.0' in lines
    assert 'blixard_http_requests_total{route="job",status="404"} 1.0' in lines
    assert "blixard_jobs_claimed_total 1.0" in lines
    assert 'blixard_jobs{state="claimed"} 1.0' in lines
    assert 'blixard_workers{state="online"} 1.0' in lines


async def test_the_reference_needs_nothing_from_elsewhere(api: Api) -> None:
    page = await api.client.get("/docs")

    assert page.headers["content-type"].startswith("text/html")
    assert "default-src 'none'" in page.headers["content-security-policy"]
    assert "<script" not in page.text
    assert "src=" not in page.text
    for route in routes.ROUTES:
        assert f"id='{route.name}'" in page.text


async def test_a_sync_whose_client_hangs_up_in_the_queue_leaves_no_trace(api: Api) -> None:
    session = await api.register()
    await api.client.post(f"/workers/{session}/sync", json={"session": session, "number": 1})
    life = api.plane.workers._caches[session]
    await life.lock.acquire()
    queued = asyncio.create_task(api.plane.workers.sync("default", SyncRequest(session=session, number=2)))
    while not life.waiting:  # noqa: ASYNC110 - a number of the service, which rings no bell
        await asyncio.sleep(0)

    queued.cancel()
    await asyncio.gather(queued, return_exceptions=True)
    life.lock.release()

    assert (life.waiting, life.interrupt.is_set()) == (0, False)
