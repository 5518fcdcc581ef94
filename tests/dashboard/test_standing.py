"""Whether all is well, and why jobs wait, in the words of the pages."""

from __future__ import annotations

import re

import pytest

from blixard.core.services import health
from blixard.domain.job import Job
from blixard.errors import StoreUnavailable
from blixard.protocol.jobs import WhyView
from tests.unit.server.api.harness import Api

UI = "http://127.0.0.1:3020/ui/"


async def read_overview(api):
    return (await api.client.get(UI)).text


async def headline(api: Api) -> str:
    """Return the first line of the overview as text."""
    page = await read_overview(api)
    found = re.search(r"<h1>(.*?)</h1>", page, re.DOTALL)
    assert found
    return re.sub(r"<[^>]+>", "", found[1]).strip()


async def test_the_first_line_says_what_is_stuck_and_why(api: Api) -> None:
    assert await headline(api) == "No worker is connected, and no jobs are waiting"
    await api.submit(3)
    assert await headline(api) == "No worker is connected"
    assert "3 jobs like &#39;greet&#39; cannot run: no worker is connected" in await read_overview(api)
    await api.register()
    assert await headline(api) == "All is well: 1 worker, nothing stuck"
    await api.submit(1, name="train", requirements={"labels": {"gpu": "a100"}})
    assert "&#39;train&#39; cannot run: w cannot claim it: it lacks the label gpu=a100" in await read_overview(api)
    assert await headline(api) == "No worker fits some jobs in queue &#39;default&#39;"
    await api.trusted.post("/queues/default/pause")
    assert await headline(api) == "The queue &#39;default&#39; is paused"
    await api.submit(1, queue="mail", requirements={"labels": {"gpu": "a100"}})
    assert await headline(api) == "2 alerts need attention"


async def test_what_holds_up_many_kinds_of_jobs_is_one_thing(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(4):
        await api.submit(2, name=f"kind-{number}", queue=f"queue-{number}")
    assert "8 jobs like &#39;kind-0&#39; cannot run: no worker is connected" in await read_overview(api)
    monkeypatch.setattr("blixard.core.services.jobs.job_queries.MAX_BACKLOGS", 3)
    monkeypatch.setattr("blixard.core.services.alerts.MAX_BACKLOGS", 3)
    assert "At least 6 jobs like" in await read_overview(api)


async def test_an_open_page_does_not_try_the_store_by_a_write_each_time(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    tried = []

    async def check(*_: object) -> None:
        tried.append(None)

    monkeypatch.setattr(health, "check_store", check)
    for _ in range(3):
        await headline(api)
    assert len(tried) == 1


async def test_without_a_leader_pages_show_what_the_node_has(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    await api.submit()

    async def refuse(*_: object, **__: object) -> None:
        raise StoreUnavailable("the cluster has no leader")

    monkeypatch.setattr(api.plane.queries, "backlogs", refuse)
    monkeypatch.setattr(api.plane.queries, "explain_many", refuse)
    monkeypatch.setattr(health, "check_store", refuse)
    assert await headline(api) == "the cluster has no leader"
    assert "greet" in (await api.client.get(f"{UI}jobs")).text


async def test_failing_store_is_shown_once(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_: object) -> None:
        raise StoreUnavailable("the database cannot be used")

    monkeypatch.setattr(health, "check_store", refuse)
    api.plane.log_store.write_monitor.record_failure("Read-only file system")
    assert (await headline(api)).endswith("cannot be written: Read-only file system")


async def test_rows_say_why_each_job_waits_as_the_api_does(api: Api) -> None:
    await api.register()
    (stuck,) = await api.submit(1, requirements={"labels": {"gpu": "a100"}})
    first, second = await api.submit(2, requirements={"labels": {"gpu": "h100"}})
    (later,) = (
        await api.trusted.post(
            "/jobs",
            json={"spec": {"name": "x", "payload": {"kind": "command", "argv": ["true"]}}, "jobs": [{"delay": 600}]},
        )
    ).json()["ids"]
    ids = [stuck, first, second, later]

    whys = await api.plane.queries.explain_many("default", ids)

    assert set(whys) == set(ids)
    for job in ids[:3]:
        assert whys[job] == await api.plane.queries.why("default", job)
    assert whys[later].reasons[0].code == "not_due"


async def test_rows_leave_out_the_place_of_a_job_in_the_queue(api: Api) -> None:
    await api.register()
    for _ in range(2):  # behind 1 job, then behind 3
        await api.submit(2)
        page = (await api.client.get(UI + "jobs")).text
        assert "other jobs with the same requirements are ahead of it" in page
        assert not re.search(r"\d jobs? with the same requirements", page)


async def test_jobs_of_one_class_are_looked_at_once(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    ids = await api.submit(30)
    explained: list[str] = []
    explain = api.plane.queries._why.explain

    async def note(job: Job) -> WhyView:
        explained.append(job.id)
        return await explain(job)

    monkeypatch.setattr(api.plane.queries._why, "explain", note)
    assert len(await api.plane.queries.explain_many("default", ids)) == 30
    assert len(explained) == 1


async def test_a_job_that_has_ended_since_the_list_was_read_has_no_reason_to_wait(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    (job,) = await api.submit()
    why_many = api.plane.queries.explain_many

    async def end_first(namespace: str, ids: list[str]) -> dict[str, WhyView]:
        await api.trusted.post(f"/jobs/{job}/cancel")
        return await why_many(namespace, ids)

    monkeypatch.setattr(api.plane.queries, "explain_many", end_first)
    page = (await api.client.get(UI + "jobs")).text
    assert job in page
    assert (await api.plane.queries.why("default", job)).summary not in page
