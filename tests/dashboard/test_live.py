"""An open page equals the same page after a reload."""

import functools

import pytest
from playwright.sync_api import expect

from tests.dashboard.site import Worker
from tests.dashboard.watching import open_tab
from tests.release import cells
from tests.waiting import until

WIDTHS = pytest.mark.parametrize("width", cells([1280, 390], ci=[1280]))
SCHEDULE = {"spec": {"name": "sh", "payload": {"kind": "command", "argv": ["true"]}}, "timing": {"every": 86_400}}
DESCRIBE = """() => {
  // What depends on the moment or on the viewer is left out: relative times, the scale of timelines, and forms' keys.
  const describe = (node) => {
    if (node.nodeType === Node.TEXT_NODE) return node.data.trim() ? [node.data.trim().replace(/\\s+/g, " ")] : [];
    if (node.matches("svg.bar, .axis, [name=_key], [name=_page]")) return [];
    if (node.matches("time")) return [node.dateTime];
    if (node.matches(".log")) return [node.id, ...[...node.querySelectorAll("li")].map((line) => line.textContent)];
    const attributes = [...node.attributes].filter(({ name }) => !name.includes("htmx"));
    const tag = [node.localName, ...attributes.map(({ name, value }) => `${name}=${value}`).sort()].join(" ");
    return [`<${tag}>`, ...[...node.childNodes].flatMap(describe), `</${node.localName}>`];
  };
  return [...document.getElementById("live").childNodes].flatMap(describe);
}"""


def check_against_reload(page, text):
    """Wait until the open page has a text, and equals the same address in a new tab."""
    expect(page.locator("#live")).to_contain_text(text)
    fresh = page.context.new_page()
    seen = {}

    def is_equal():
        fresh.goto(page.url)
        seen.update(open=page.evaluate(DESCRIBE), reloaded=fresh.evaluate(DESCRIBE))
        return seen["open"] == seen["reloaded"]

    try:
        until(is_equal)
    finally:
        assert seen["open"] == seen["reloaded"]
    assert not page.evaluate("document.documentElement.scrollWidth > innerWidth")
    fresh.close()


@WIDTHS
@pytest.mark.timeout(180)
def test_a_job_s_page_equals_its_reload_through_the_job_s_life(browser, site, width):
    worker = Worker(site, f"worker_{width}", "worker")
    worker.register(queues=[f"life-{width}"])
    (job,) = site.submit("life", queue=f"life-{width}")
    site.ask("POST", f"/jobs/{job}/cancel")

    def call(ref, kind, payload):
        site.ask(
            "POST", f"/workers/{worker.session}/calls", {"ref": ref, "number": 1, "kind": kind, "payload": payload}
        )

    with open_tab(browser, site.url, width=width, start=f"/ui/jobs/{job}") as page:
        check = functools.partial(check_against_reload, page)
        check("No output.")
        site.ask("POST", f"/jobs/{job}/retry")
        check("Why the job is not running")
        (ref,) = worker.claim(1)
        check("running")
        worker.write(ref, "first line\nsecond line\n")
        check("second line")
        worker.end(ref, kind="failed", exit_code=1, error={"type": "KeyError", "message": "x", "traceback": "KeyError"})
        check("KeyError")
        site.ask("POST", f"/jobs/{job}/retry")
        (ref,) = worker.claim(1)
        worker.write(ref, "one\ntwo\nagain\n")
        check("again")
        call(ref, "wait", {"position": 0, "name": "approve or reject", "names": ["approve", "reject"]})
        worker.end(ref, kind="suspended")
        check("Send a signal")
        page.locator("form", has_text="reject").get_by_role("button", name="Send").click()
        expect(page.locator(".said")).to_have_text("The signal 'reject' was sent.")
        (ref,) = until(lambda: worker.claim(1))
        worker.end(ref, kind="completed", exit_code=0, result={"answer": 42})
        check('"answer": 42')
        site.ask("POST", "/jobs/manage", {"action": "delete", "ids": [job]})
        expect(page.get_by_role("heading", name="Not found")).to_be_visible()
        expect(page.locator("#stale")).to_be_hidden()


@WIDTHS
def test_an_empty_job_list_gets_its_actions(browser, site, width):
    name = f"late-{width}"
    with open_tab(browser, site.url, width=width, start=f"/ui/jobs?filter={name}") as page:
        site.submit(name, 2, jobs=[{"delay": 3600}] * 2)
        check_against_reload(page, "Export")
        expect(page.get_by_role("link", name="CSV")).to_be_visible()
        page.get_by_label("Select all").check()
        expect(page.locator("#ticked")).to_have_text("2 selected")
        site.submit(name, jobs=[{"delay": 3600}])
        expect(page.locator("#ticked")).to_have_text("2 selected")
        expect(page.locator("tbody tr")).to_have_count(3)
        page.get_by_role("button", name="Cancel selected…").click()
        page.get_by_role("button", name="Cancel", exact=True).click()
        expect(page.locator(".said")).to_have_text("2 jobs cancelled.")


@WIDTHS
def test_a_new_queue_gets_its_form_and_typed_text_stays(browser, site, width):
    site.submit("job", queue=f"m{width}", jobs=[{"delay": 3600}])
    with open_tab(browser, site.url, width=width, start="/ui/queues") as page:
        site.submit("job", queue=f"z{width}", jobs=[{"delay": 3600}])
        check_against_reload(page, f"Queue z{width}")
        page.get_by_text("Set a limit").click()
        typed = page.locator("form", has_text=f"Queue m{width}").get_by_label("Concurrency")
        typed.fill("7")
        site.submit("job", queue=f"a{width}", jobs=[{"delay": 3600}])
        expect(page.locator("form", has_text=f"Queue a{width}").get_by_label("Concurrency")).to_have_value("")
        expect(typed).to_have_value("7")
        expect(typed).to_be_focused()


@WIDTHS
def test_a_schedule_s_page_follows_its_changes_and_its_removal(browser, site, width):
    site.ask("PUT", "/schedules/daily", {"schedule": SCHEDULE})
    with open_tab(browser, site.url, width=width, start="/ui/schedules/daily", allowed="404") as page:
        site.ask("DELETE", "/schedules/daily")
        check_against_reload(page, "Not found")
        site.ask("PUT", "/schedules/daily", {"schedule": SCHEDULE | {"timing": {"cron": "0 3 1 1 *"}}})
        check_against_reload(page, "Change the schedule")
        expect(page.locator("#stale")).to_be_hidden()
    site.ask("DELETE", "/schedules/daily")


@WIDTHS
def test_a_search_of_a_log_counts_the_lines_that_were_scrolled_past(browser, site, width):
    worker = Worker(site, f"worker_log_{width}", "worker")
    worker.register(queues=[f"log-{width}"])
    (job,) = site.submit("talk", queue=f"log-{width}")
    (ref,) = worker.claim(1)
    for part in range(10):
        worker.write(ref, "".join(f"hit {part}{line:03}\n" for line in range(1_000)), offset=part * 9_000)
    worker.end(ref, kind="completed", exit_code=0)
    with open_tab(browser, site.url, width=width, start=f"/ui/jobs/{job}/log?find=hit") as page:
        found, log = page.locator("#log-found"), page.locator(".log")

        def scroll_until(top, condition):
            until(lambda: log.evaluate(f"box => box.scrollTop = {top}") is None or condition())

        scroll_until("1e9", lambda: found.inner_text().startswith("At least"))
        scroll_until("1e9", lambda: not found.inner_text().startswith("At least"))
        expect(found).to_have_text("10,000 lines.")
        scroll_until("0", lambda: log.locator("li").first.inner_text().endswith("hit 0000"))
        assert log.locator("li > span").all_inner_texts()[:2_500] == [f"hit {line:04}" for line in range(2_500)]
        expect(found).to_have_text("10,000 lines.")
