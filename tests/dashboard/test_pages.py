"""Every page as people see it: wide and narrow, light and dark, with texts that are meant to do harm."""

from __future__ import annotations

from pathlib import Path

import pytest
from playwright.sync_api import Browser

from blixard.server.dashboard.templates import MENU
from tests.dashboard.site import HURT, Site, fill
from tests.dashboard.watching import AXE, barriers, open_tab
from tests.integration.serve_rig import running
from tests.release import cells

SQUEEZED = "h => h.clientWidth < 250 && h.clientHeight > 2 * parseFloat(getComputedStyle(h).lineHeight)"
"""A short heading of one line needs no more room."""


@pytest.fixture(scope="module")
def places(site: Site) -> list[str]:
    """The address of every page that there is."""
    ids = fill(site)
    jobs = [f"jobs/{ids[name]}" for name in ("failed", "completed", "running", "stuck", "blocked")]
    others = [
        "problems",
        "jobs?filter=problem:1",
        "jobs",
        "jobs?filter=state:failed",
        "jobs?filter=nonsense:1",
        "jobs/all?action=cancel&filter=",
        "batches",
    ]
    pages = [
        "history?range=24h",
        "queues",
        "schedules",
        "schedules/hourly",
        "triggers",
        "functions",
        "triggers/deploy",
        "limits/api",
        "sandboxes",
        "workers",
        "events",
        "cluster",
        "settings",
        "audit",
        "members",
        "namespaces",
    ]
    return [
        "",
        *others,
        *jobs,
        f"{jobs[0]}/log",
        f"{jobs[0]}/log?find=script",
        f"{jobs[0]}/compare?with={ids['completed']}",
        f"{jobs[1]}/change",
        f"batches/{ids['batch']}",
        f"sandboxes/{ids['sandbox']}",
        f"sandboxes/{ids['program']}",
        f"sandboxes/{ids['sandbox']}/files",
        *pages,
    ]


@pytest.mark.timeout(240)
@pytest.mark.parametrize("view", cells([(1280, "light"), (1280, "dark"), (390, "dark")], ci=[(1280, "light")]), ids=str)
def test_every_page_is_whole(browser: Browser, site: Site, places: list[str], view: tuple[int, str]) -> None:
    width, scheme = view
    found: dict[str, object] = {}
    with open_tab(browser, site.url, width=width) as page:
        page.add_init_script(AXE)  # sent once instead of for each page
        page.emulate_media(color_scheme=scheme)
        for place in places:
            page.goto(f"/ui/{place}")
            if page.evaluate("document.documentElement.scrollWidth > innerWidth"):
                found[f"{place} is too wide"] = page.evaluate("document.documentElement.scrollWidth")
            if page.locator("main h1").first.evaluate(SQUEEZED):
                found[f"{place} leaves its heading no room"] = True
            if page.evaluate("window.hurt"):
                found[f"{place} ran a script of a job"] = True
            found |= {f"{place}: {rule}": where for rule, where in barriers(page).items()}
    assert not found, "\n".join(f"{what}: {how}" for what, how in found.items())


@pytest.mark.release
def test_pages_with_nothing_to_show_are_whole(browser: Browser, tmp_path: Path) -> None:
    found: dict[str, object] = {}
    with running(tmp_path) as server, open_tab(browser, server.url, width=390, allowed="404") as page:
        page.add_init_script(AXE)
        for place in (*(place for group in MENU for place, _ in group), "jobs?filter=none", "jobs/job_none", "login"):
            page.goto(f"/ui/{place}")
            found |= {f"{place}: {rule}": where for rule, where in barriers(page).items()}
            if page.evaluate("document.documentElement.scrollWidth > innerWidth"):
                found[f"{place} is too wide"] = True
    assert not found, "\n".join(f"{what}: {how}" for what, how in found.items())


def test_texts_of_jobs_are_shown_as_they_are(browser: Browser, site: Site, places: list[str]) -> None:
    failed = next(place for place in places if place.startswith("jobs/job_"))
    with open_tab(browser, site.url) as page:
        page.goto(f"/ui/{failed}")
        assert HURT in page.locator("h1").inner_text()
        assert HURT in page.locator(".log").inner_text()
        assert "\x1b" not in page.content()
        assert "\u202e" not in page.content()
