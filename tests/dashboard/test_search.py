"""Searching jobs through the API and in the browser."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from blixard.core.services.jobs import job_queries
from blixard.protocol.jobs import SearchReport
from tests.dashboard.site import HURT, Site
from tests.dashboard.watching import barriers, open_page, open_tab
from tests.integration.serve_rig import running

UI = "http://127.0.0.1:3020/ui/"
SPEC = {"name": "ship", "payload": {"kind": "function", "function": "shop:ship"}}


async def test_a_bulk_search_requires_the_read_scope(api):
    await api.client.post("/jobs", json={"spec": SPEC, "jobs": [{"arguments": [[n], {}]} for n in (4711, 1)]})
    blind, editor = await api.token("submit"), await api.token("submit", "read")
    body = {"action": "cancel", "where": {"contains": "4711"}}
    assert (await api.client.post("/jobs/bulk", json=body, headers=blind)).status_code == 403
    assert (await api.client.get("/jobs?contains=4711", headers=blind)).status_code == 403
    assert (await api.client.post("/jobs/bulk", json=body, headers=editor)).json()["changed"] == 1


async def test_an_export_continues_after_empty_pages(api, monkeypatch):
    monkeypatch.setattr(job_queries, "SEARCH_STEP", 1)
    monkeypatch.setattr(job_queries, "MAX_SEARCH_STEPS", 1)
    jobs = [{"arguments": [[n], {}]} for n in (4711, *range(120))]
    await api.client.post("/jobs", json={"spec": SPEC, "jobs": jobs})
    exported = await api.client.get(UI + "jobs/all/export", params={"filter": "contains:4711", "as": "json"})
    assert [job["call"] for job in exported.json()] == ["ship(4711)"]


def test_reports_add_up():
    total = SearchReport(checked=5, encoded=1).add(SearchReport(checked=2_000, too_large=1_000))
    assert total.checked == 2_005
    assert total.describe_skipped().startswith("could not search the arguments of 1,001 jobs: 1,000 larger")
    assert not SearchReport(checked=5).describe_skipped()


def test_find_an_order_and_cancel_its_jobs(site, browser):
    """The older match lies beyond the first page of the search."""
    payload = SPEC["payload"]
    (old,) = site.submit("ship", payload=payload, jobs=[{"arguments": [[4711, HURT], {}]}])
    for _ in range(job_queries.MAX_SEARCH_STEPS * job_queries.SEARCH_STEP // 1000):
        (*_, other) = site.submit("ship", 1000, payload=payload)
    site.submit("ship", payload=payload | {"encoding": "pickle"}, jobs=[{"arguments": "AAAA"}])
    (new,) = site.submit("ship", payload=payload, jobs=[{"arguments": [[4711], {}]}], share={"key": "acme"})
    page = open_page(browser, site.url)
    page.goto(f"{site.url}/ui/jobs?filter=4711")
    page.get_by_role("link", name="Search for it in the arguments").click()
    expect(page.get_by_text("Searched 50,003 jobs.")).to_contain_text("could not search the arguments of 1 job")
    expect(page.locator("table.jobs tbody tr")).to_have_count(2)
    assert page.evaluate("window.hurt") is None
    page.get_by_role("button", name="Cancel…").click()
    expect(page.get_by_role("heading", name="Cancel all matching jobs")).to_be_visible()
    page.get_by_role("button", name="Cancel", exact=True).click()
    page.wait_for_url("**/ui/jobs?*")
    assert [site.state(job) for job in (old, new, other)] == ["cancelled", "cancelled", "pending"]
    page.goto(f"{site.url}/ui/jobs?filter=key:acme ended-until:2999-01-01")
    expect(page.locator("table.jobs tbody tr")).to_have_count(1)
    for ended, count in (("2999-01-01", 2), ("1h", 0)):
        page.goto(f"{site.url}/ui/jobs?filter=name:ship ended-until:{ended}")
        expect(page.locator("table.jobs tbody tr")).to_have_count(count)
    page.goto(f"{site.url}/ui/jobs?filter=state:failed contains:<img/src=x/onerror=window.hurt=1>")
    expect(page.locator(".empty code")).to_contain_text("<img/src=x")
    page.goto(f"{site.url}/ui/jobs?filter=contains:")
    expect(page.get_by_role("alert")).to_contain_text("contains is empty")
    page.close()


@pytest.fixture
def slow_site(tmp_path):
    with running(tmp_path, program="tests.dashboard.small_slices") as server:
        yield Site(server.url)


@pytest.mark.release
def test_a_search_stays_on_its_page_and_survives_a_failed_slice(slow_site, browser):
    site = slow_site
    site.submit("pack", payload=SPEC["payload"], jobs=[{"arguments": [[n], {}]} for n in (815, 1, 2, 815, 3, 4, 815)])
    with open_tab(browser, site.url, allowed="503") as page:
        page.route("**/*checked=4*", lambda route: route.fulfill(status=503))
        page.goto("/ui/jobs?filter=name:pack contains:815")
        rows = page.locator("table.jobs tbody tr")
        expect(page.get_by_text("No connection to the server")).to_be_visible()
        expect(rows).to_have_count(2)
        expect(page.get_by_role("link", name="All 2+")).to_be_visible()
        assert not barriers(page)
        rows.first.get_by_role("checkbox").check()
        page.get_by_role("button", name="Stop").click()
        with page.expect_response(lambda response: response.status == 503):
            page.get_by_role("button", name="Continue").click()
        page.unroute("**/*checked=4*")
        expect(page.get_by_text("Searched 7 jobs.")).to_be_visible()
        expect(rows).to_have_count(3)
        expect(page.get_by_role("link", name="Waiting 3", exact=True)).to_be_visible()
        expect(page.get_by_text("1 selected")).to_be_visible()
    with open_tab(browser, site.url, script=False, start="/ui/jobs?filter=name:pack contains:815") as page:
        page.get_by_role("button", name="Continue").click()
        expect(page.locator("table.jobs tbody tr")).to_have_count(2)
