"""Ticked jobs take the path of a filter, and a confirmed action covers at most what its preview covered."""

import re

import pytest

from blixard.server.dashboard.pages import jobs_bulk
from tests.dashboard.full_store import FUNCTION, open_full_store

WEEK = 7 * 86_400


@pytest.fixture
async def store(tmp_path):
    async with open_full_store(tmp_path) as opened:
        yield opened


@pytest.fixture
async def admin(store):
    return await store.log_in("admin")


@pytest.fixture(params=["named", "too many to name"])
def any_size(request, monkeypatch):
    if request.param != "named":
        monkeypatch.setattr(jobs_bulk, "MAX_LIST_JOBS", 0)


async def preview_ticked(visitor, terms, button, ids=None):
    form = (await visitor.open(f"jobs?filter={terms}")).form("jobs/selected", "GET")
    return await visitor.submit(form, button, id=ids or form.choices["id"])


async def confirm(visitor, preview):
    return (await visitor.submit(preview.form("jobs/all"))).text


async def get_states(store, ids):
    return [(await store.ask("GET", f"/jobs/{job}"))["state"] for job in ids]


async def cancel(store, ids):
    for job in reversed(ids):
        await store.ask("POST", f"/jobs/{job}/cancel")


async def fail(store, name):
    job = await store.submit(name)
    await store.finish(await store.start(), "failed")
    return job


async def test_the_ticked_jobs_of_a_sequence_keep_their_order(store, admin):
    ids = [await store.submit("entry", job={"sequence": "account"}) for _ in range(3)]
    await cancel(store, ids)
    preview = await preview_ticked(admin, "entry", "Retry…")
    assert "3 jobs will be retried" in preview.text
    assert await get_states(store, ids) == ["cancelled"] * 3
    await confirm(admin, preview)
    assert await get_states(store, ids) == ["pending", "blocked", "blocked"]


async def test_all_ticked_jobs_of_a_chain_are_retried_and_no_others(store, admin):
    ids = [await store.submit("link")]
    for _ in range(3):
        ids.append(await store.submit("link", job={"after": [{"job": ids[-1]}]}))
    await cancel(store, ids)
    assert "3 jobs retried" in await confirm(admin, await preview_ticked(admin, "link", "Retry…", ids[2::-1]))
    assert await get_states(store, ids) == ["pending", "blocked", "blocked", "cancelled"]


async def test_a_retry_of_ticked_jobs_starts_none_early(store, admin):
    failed = await fail(store, "mixed")
    later = [await store.submit("mixed", job={"delay": WEEK}) for _ in range(2)]
    times = [(await store.ask("GET", f"/jobs/{job}"))["run_at"] for job in later]
    await cancel(store, later[1:])
    preview = await preview_ticked(admin, "mixed", "Retry…")
    assert "2 jobs will be retried. 1 selected job will not be retried: only failed and cancelled" in preview.text
    await confirm(admin, preview)
    assert await get_states(store, [failed, *later]) == ["pending"] * 3
    assert [(await store.ask("GET", f"/jobs/{job}"))["run_at"] for job in later] == times


@pytest.mark.usefixtures("any_size")
async def test_a_cancellation_leaves_the_jobs_that_came_after_its_preview(store, admin):
    reopened = await fail(store, "mail")
    previewed = [await store.submit("mail") for _ in range(3)]
    preview = await admin.open("jobs/all?action=cancel&filter=mail")
    assert "3 jobs will be cancelled" in preview.text
    await store.start()
    await store.ask("POST", f"/jobs/{reopened}/retry")
    later = [await store.submit("mail") for _ in range(5)]
    assert "3 jobs cancelled" in await confirm(admin, preview)
    assert await get_states(store, previewed) == ["in_progress", "cancelled", "cancelled"]
    assert await get_states(store, [reopened, *later]) == ["pending"] * 6


@pytest.mark.usefixtures("any_size")
@pytest.mark.parametrize(("action", "done"), [("retry", "retried"), ("delete", "deleted")])
async def test_a_job_that_ends_after_the_preview_is_left(store, admin, action, done):
    await fail(store, "import")
    running = await store.submit("import")
    ref = await store.start()
    preview = await admin.open(f"jobs/all?action={action}&filter=import")
    await store.finish(ref, "failed")
    assert f"1 job {done}" in await confirm(admin, preview)
    assert await get_states(store, [running]) == ["failed"]


@pytest.mark.usefixtures("any_size")
async def test_an_age_in_the_filter_counts_from_the_preview(store, admin, monkeypatch):
    clock = store.api.plane.clock
    old = await store.submit("aging")
    now = clock.now()
    monkeypatch.setattr(clock, "now", lambda: now + 70_000_000)
    young = await store.submit("aging")
    preview = await admin.open("jobs/all?action=cancel&filter=aging until:1min")
    monkeypatch.setattr(clock, "now", lambda: now + 140_000_000)
    await confirm(admin, preview)
    assert await get_states(store, [old, young]) == ["cancelled", "pending"]


async def test_a_job_that_is_moved_into_the_filter_after_the_preview_is_left(store, admin):
    ids = [await store.submit(name, queue=name) for name in ("here", "there")]
    preview = await admin.open("jobs/all?action=cancel&filter=queue:here")
    await store.ask("POST", "/jobs/manage", {"action": "move", "where": {"name": "there"}, "to_queue": "here"})
    await confirm(admin, preview)
    assert await get_states(store, ids) == ["cancelled", "pending"]


async def test_named_jobs_are_changed_in_steps(store, admin, monkeypatch):
    ids = [await store.submit("many") for _ in range(5)]
    preview = await admin.open("jobs/all?action=cancel&filter=many")
    monkeypatch.setattr("blixard.core.services.jobs.bulk.MAX_BATCH_JOBS", 2)
    assert "5 jobs cancelled" in await confirm(admin, preview)
    assert await get_states(store, ids) == ["cancelled"] * 5


async def test_a_retry_offers_the_cancelled_jobs_that_its_filter_leaves_out(admin):
    preview = await admin.open("jobs/all?action=retry&filter=name:cancelled")
    assert "No job of name:cancelled has failed" in preview.text
    (link,) = (link for link in preview.links if "jobs/all" in link)
    assert "1 job will be retried" in (await admin.open(link)).text


async def test_a_retry_links_to_the_workflows_of_the_children_that_it_skips(store, admin):
    workflow = await store.submit("flow", FUNCTION, job={"arguments": [[], {}]}, workflow=True)
    ref = await store.start()
    await store.call(ref, "workflow_begin", 0)
    spec = {"name": "child", "payload": FUNCTION, "retry": {"retries": 0}}
    await store.call(ref, "workflow_submit", {"calls": [{"spec": spec, "jobs": [{"id": "a", "arguments": [[], {}]}]}]})
    await store.finish(await store.start(), "failed")
    await store.finish(ref, "failed")
    preview = await admin.open("jobs/all?action=retry&filter=child")
    assert "This skips 1 job submitted by a workflow" in preview.text
    assert f"{admin.root}jobs/{workflow}" in preview.links
    assert "--name" not in preview.text


async def test_the_retry_of_one_job_keeps_its_time(store, admin):
    job = store.jobs["delayed"]
    due = (await store.ask("GET", f"/jobs/{job}"))["run_at"]
    await cancel(store, [job])
    first, stale = [(await admin.open(f"jobs/{job}")).form("/retry") for _ in range(2)]
    page = await admin.submit(first)
    assert "The job will run at its time" in page.text
    assert (await admin.submit(stale)).status == 409
    assert (await store.ask("GET", f"/jobs/{job}"))["run_at"] == due
    await admin.submit(page.form("/run"))
    assert (await store.ask("GET", f"/jobs/{job}"))["run_at"] < due


async def test_a_cancellation_says_first_that_dependents_follow(store, admin):
    first = await store.submit("root")
    await store.submit("always", job={"after": [{"job": first, "on": "ended"}]})
    assert "cancelled too" not in (await preview_ticked(admin, "root", "Cancel…")).text
    assert "cancelled too" not in (await admin.open(f"jobs/{first}")).text
    dependent = await store.submit("leaf", job={"after": [{"job": first}]})
    assert "cancelled too" not in (await preview_ticked(admin, "", "Cancel…", [dependent, first])).text
    preview = await preview_ticked(admin, "root", "Cancel…")
    assert "1 job will be cancelled" in preview.text
    assert "cancelled too" in preview.text
    assert "cancelled too" in await confirm(admin, preview)
    assert await get_states(store, [dependent]) == ["cancelled"]


async def test_the_page_of_a_job_says_what_happens_to_its_dependents(store, admin):
    first = await store.submit("root")
    dependent = await store.submit("leaf", job={"after": [{"job": first}]})
    page = await admin.open(f"jobs/{first}")
    assert "cancelled too" in page.text
    page = await admin.submit(page.form("/cancel"))
    assert "Job cancelled. Jobs that depend on it, and its children, are cancelled too." in page.text
    assert f"retry --pipeline {first}" in page.text
    page = await admin.submit(page.form("/retry"))
    assert "The job will run again. Jobs that depend on it stay cancelled" in page.text
    assert await get_states(store, [first, dependent]) == ["pending", "cancelled"]


async def test_a_retry_says_that_dependents_stay_cancelled(store, admin):
    first = await store.submit("root")
    dependent = await store.submit("leaf", job={"after": [{"job": first}]})
    await store.finish(await store.start(), "failed")
    both = await preview_ticked(admin, "state:failed,cancelled", "Retry…", [dependent, first])
    assert "stay cancelled" not in both.text
    preview = await preview_ticked(admin, "root", "Retry…")
    for text in (preview.text, await confirm(admin, preview)):
        assert "stay cancelled; to retry them too, select them under the filter state:failed,cancelled" in text


@pytest.mark.usefixtures("any_size")
@pytest.mark.parametrize(("late", "role"), [(0, "status"), (1, "status"), (2, "alert")])
async def test_a_confirmation_that_comes_too_late_says_so(store, admin, late, role):
    ids = [await store.submit("mail") for _ in range(2)]
    preview = await admin.open("jobs/all?action=cancel&filter=mail")
    await cancel(store, ids[:late])
    result = await admin.submit(preview.form("jobs/all"))
    assert re.findall(r'class="said[^"]*" role="(\w+)"', result.response.text) == [role]
    assert re.findall(r"(\d) previewed jobs? had already ended", result.text) == ([str(late)] if late else [])
