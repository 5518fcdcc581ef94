"""Pages whose way to the server is not the usual one: a server that dies, a clock that is wrong."""

from __future__ import annotations

import re
from pathlib import Path

from playwright.sync_api import Browser, expect

from tests.dashboard.site import Site
from tests.dashboard.watching import open_tab
from tests.integration.serve_rig import running
from tests.ports import hold_ports
from tests.support import own_user

PATIENCE = 30_000
HOUR_AHEAD = "{ const right = Date.now; Date.now = () => right() + 3_600_000; }"


def log_in_with_token(page, url):
    """Unlike a sign-in link, a token gives a login that outlasts the server. Return the overview's URL."""
    form = {"token": own_user.create_token(url)}
    return page.request.post("/ui/login", form=form, headers={"Origin": url}).url


def test_a_page_says_since_when_it_is_stale_and_goes_on_by_itself(browser: Browser, tmp_path: Path) -> None:
    with (
        hold_ports() as port,
        running(tmp_path, {"port": port}) as server,
        open_tab(browser, server.url, allowed="ERR_|htmx:sse:error", is_signed_in=False) as page,
    ):
        page.goto(log_in_with_token(page, server.url) + "queues")
        Site(server.url).submit("before", queue="before")
        expect(page.locator("#row-before")).to_be_visible(timeout=PATIENCE)
        server.process.kill()
        stale = page.locator("#stale")
        expect(stale).to_contain_text(re.compile(r"since \d+:\d\d"), timeout=PATIENCE)
        server.end()
        with running(tmp_path, {"port": port}):
            Site(server.url).submit("after", queue="after")
            expect(page.locator("#row-after")).to_be_visible(timeout=PATIENCE)
            expect(stale).to_be_hidden()


def test_a_form_that_is_sent_while_the_server_is_away_keeps_what_was_typed(browser: Browser, tmp_path: Path) -> None:
    with (
        hold_ports() as port,
        running(tmp_path, {"port": port}) as server,
        open_tab(browser, server.url, allowed="ERR_|Failed to fetch|htmx:sse:error", is_signed_in=False) as page,
    ):
        page.goto(log_in_with_token(page, server.url) + "schedules")
        page.get_by_text("New schedule").click()
        page.get_by_label("Name").fill("nightly")
        page.get_by_label("Command").fill("./backup --all")
        page.get_by_label("Every", exact=True).fill("2")
        server.process.kill()
        server.end()
        form = page.locator("form", has=page.get_by_label("Command"))
        form.get_by_role("button").click()
        expect(page.locator("#unsent")).to_contain_text("Nothing was changed", timeout=PATIENCE)
        expect(page.get_by_label("Command")).to_have_value("./backup --all")
        with running(tmp_path, {"port": port}) as again:
            expect(page.locator("#unsent")).to_be_hidden(timeout=PATIENCE)
            expect(page.get_by_label("Command")).to_have_value("./backup --all")
            form.get_by_role("button").click()
            page.wait_for_url("**/schedules/nightly")
            assert [each["name"] for each in Site(again.url).ask("GET", "/schedules")["schedules"]] == ["nightly"]


def test_times_are_right_although_the_clock_of_the_browser_is_wrong(browser: Browser, site: Site) -> None:
    (job,) = site.submit("fresh")
    with open_tab(browser, site.url) as page:
        page.add_init_script(HOUR_AHEAD)
        page.goto("/ui/jobs?filter=name:fresh")
        expect(page.locator(f"#row-{job} time[data-ago]").first).to_have_text(re.compile(r"^(just now|\d+ s ago)$"))
