"""What one tab does never happens in the namespace of another, though both have the same names for everything."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.dashboard.site import Json, Site
from tests.dashboard.watching import open_tab

COMMAND = {"kind": "command", "argv": ["true"]}


def fill(site: Site) -> None:
    site.submit("resize", jobs=[{"id": "first"}, {"id": "second"}], queue="mail")
    site.ask("POST", "/jobs/first/cancel")
    site.ask(
        "PUT",
        "/schedules/nightly",
        {"schedule": {"spec": {"name": "backup", "payload": COMMAND}, "timing": {"every": 3600}}},
    )
    site.ask("PUT", "/limits/api", {"concurrency": 2})


def look(site: Site) -> Json:
    """Return all that a tab can change."""
    jobs = sorted(
        (job["name"], job["id"] if job["name"] == "resize" else "", job["state"])
        for job in site.ask("GET", "/jobs")["jobs"]
    )
    return jobs, site.ask("GET", "/queues"), site.ask("GET", "/schedules"), site.ask("GET", "/limits")


def change_everything(page: Page) -> None:
    """Press a button of each kind on pages that are reached by links, as a person does."""

    def go(name: str) -> None:
        page.get_by_role("navigation").get_by_role("link", name=name, exact=True).click()

    go("Jobs")
    page.locator("#row-first").get_by_role("checkbox").check()
    page.get_by_role("button", name="Retry selected…").click()
    page.get_by_role("button", name="Retry", exact=True).click()
    expect(page.locator("#row-first")).to_contain_text("pending")
    page.locator("#row-second a.name").click()
    page.get_by_role("button", name="Cancel", exact=True).click()
    expect(page.locator("main")).to_contain_text("cancelled")
    go("Queues")
    page.get_by_role("row", name=re.compile("mail")).get_by_role("button", name="Pause").click()
    expect(page.get_by_role("button", name="Resume")).to_be_visible()
    page.get_by_role("button", name="Remove…").click()
    page.get_by_role("button", name="Remove it").click()
    expect(page.get_by_role("button", name="Remove…")).to_have_count(0)
    go("Schedules")
    page.get_by_role("link", name="nightly").click()
    page.get_by_role("button", name="Pause").click()
    expect(page.get_by_role("button", name="Resume")).to_be_visible()
    page.get_by_role("button", name="Run now").click()
    expect(page.get_by_role("heading", name="backup")).to_be_visible()


@pytest.mark.timeout(240)
def test_tabs_of_two_namespaces_change_only_their_own(browser: Browser, site: Site) -> None:
    site.ask("PUT", "/namespaces/data")
    data = replace(site, namespace="data")
    for each in (site, data):
        fill(each)
    untouched = look(site)
    with open_tab(browser, site.url, start="/ui/") as one:
        other = one.context.new_page()
        other.goto("/ui/@data/")
        change_everything(other)
        assert look(site) == untouched
        changed = look(data)
        assert all(now != before for now, before in zip(changed, untouched, strict=True))
        one.bring_to_front()
        change_everything(one)
        assert look(data) == changed
