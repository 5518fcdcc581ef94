"""The output of a job is read from either end, searched, and linked to."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import Browser, expect

from tests.dashboard.site import Site, Worker
from tests.dashboard.watching import open_tab

LINES = 12_000
SPECIAL = {42: "\x1b[31mred alert\x1b[0m", 7_000: "an <b>Alert</b>", LINES - 1: "the end"}


@pytest.fixture(scope="module")
def job(site: Site) -> str:
    """A job that has written many lines."""
    worker = Worker(site)
    worker.register()
    (job,) = site.submit("talk")
    (ref,) = worker.claim(1)
    text = "".join(f"line {number:05} {SPECIAL.get(number, '')}\n" for number in range(LINES))
    for start in range(0, len(text), 60_000):
        worker.write(ref, text[start : start + 60_000], offset=start)
    worker.end(ref, kind="completed", exit_code=0)
    return job


@pytest.mark.release
def test_a_long_output_is_read_from_either_end(browser: Browser, site: Site, job: str) -> None:
    with open_tab(browser, site.url) as page:
        page.goto(f"/ui/jobs/{job}/log")
        expect(page.get_by_text("the end")).to_be_in_viewport()
        log = page.locator(".log")
        first = page.locator(".log li > span").first
        while not (text := first.inner_text()).startswith("line 00000"):
            log.evaluate("log => { log.scrollTop = 0 }")
            expect(first).not_to_have_text(text)
        numbers = [int(text.split()[1]) for text in page.locator(".log li > span").all_inner_texts()]
        assert numbers == list(range(numbers[0], numbers[-1] + 1)), "lines are missing or come twice"
        assert len(numbers) < LINES, "the browser keeps all"
        page.get_by_role("link", name="First line").click()
        expect(page.get_by_text("line 00000")).to_be_in_viewport()
        expect(page.get_by_text("red alert")).to_have_class("ink-red")


@pytest.mark.release
def test_a_search_leads_to_each_line_and_a_link_to_a_colleague(browser: Browser, site: Site, job: str) -> None:
    with open_tab(browser, site.url) as page:
        page.goto(f"/ui/jobs/{job}")
        page.get_by_role("link", name="open").click()
        page.get_by_label("Search the output").fill("ALERT")
        page.get_by_role("button", name="Search").click()
        expect(page.locator(".log li")).to_have_count(2)
        expect(page.locator("mark")).to_have_text(["alert", "Alert"])
        page.locator(".log li a").last.click()
        expect(page.locator("li:target")).to_contain_text("an <b>Alert</b>")
        expect(page.locator("li:target")).to_be_in_viewport()
        address = page.url
        page.goto("/ui/")
        page.goto(address)
        expect(page.locator("li:target")).to_contain_text("line 07000")
        expect(page.get_by_text("line 06999")).to_be_in_viewport()


def test_output_is_read_without_script(browser: Browser, site: Site, job: str) -> None:
    with open_tab(browser, site.url, script=False) as page:
        page.goto(f"/ui/jobs/{job}/log")
        expect(page.get_by_text("the end")).to_be_attached()
        page.get_by_role("link", name="Earlier lines").click()
        first = int(page.locator(".log li > span").first.inner_text().split()[1])
        assert first < LINES - 1_500
        page.get_by_role("link", name="Later lines").click()
        expect(page.get_by_text("the end")).to_be_attached()
        page.get_by_label("Search the output").fill("alert")
        page.get_by_role("button", name="Search").click()
        expect(page.locator(".log li")).to_have_count(2)
        page.get_by_label("Search the output").fill("nowhere")
        page.get_by_role("button", name="Search").click()
        expect(page.get_by_text("0 lines with “nowhere”")).to_be_visible()


def test_the_time_of_a_line_leads_to_it(browser: Browser, site: Site, job: str) -> None:
    with open_tab(browser, site.url) as page:
        page.goto(f"/ui/jobs/{job}/log?from=0")
        clock = page.locator(".log li a").first.inner_text()
        assert re.fullmatch(r"\d\d:\d\d:\d\d", clock)
        page.get_by_label("Time of day").fill(clock)
        page.get_by_role("button", name="Go to time").click()
        expect(page.get_by_text("line 00000")).to_be_in_viewport()
