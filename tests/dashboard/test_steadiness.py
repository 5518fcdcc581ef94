"""The focus and the rows stay where the user expects them."""

from playwright.sync_api import expect

from tests.dashboard.site import Worker
from tests.dashboard.watching import open_tab


def test_a_backlog_is_not_among_the_recent_runs(browser, site):
    worker = Worker(site)
    worker.register()
    job, _ = site.submit("busy", jobs=[{}] * 2)
    for ref in worker.claim(2):
        worker.end(ref, kind="completed", exit_code=0)
    site.submit("busy", jobs=[{}] * 25)
    with open_tab(browser, site.url, start=f"/ui/jobs/{job}") as page:
        expect(page.locator(".runs a")).to_have_class(["is-completed"] * 2)


def test_a_focused_button_never_becomes_another_action(browser, site):
    (job,) = site.submit("charge")
    with open_tab(browser, site.url, start=f"/ui/jobs/{job}") as page:
        page.get_by_role("button", name="Cancel").focus()
        site.ask("POST", f"/jobs/{job}/cancel")
        expect(page.get_by_role("button", name="Retry")).to_be_visible()
        expect(page.locator("button:focus")).to_have_count(0)


def test_a_focused_button_keeps_its_function(browser, site):
    site.submit("middle")
    site.submit("first")
    with open_tab(browser, site.url) as page:

        def pause(name):
            page.request.post("/ui/paused-functions", form={"name": name}, headers={"Origin": site.url})

        pause("middle")
        page.goto("/ui/queues")
        buttons = page.get_by_role("button", name="Resume function")
        buttons.focus()
        pause("first")
        expect(buttons).to_have_count(2)
        expect(page.locator("form:focus-within input[name=name]")).to_have_value("middle")


def test_keys_select_jobs_and_reach_the_actions(browser, site):
    site.submit("many", jobs=[{}] * 40)
    with open_tab(browser, site.url, start="/ui/jobs?filter=many") as page:
        page.get_by_label("Select many").first.check()
        for _ in range(30):
            page.keyboard.press("j")
            row = page.locator("a.name:focus").bounding_box()
            assert row["y"] + row["height"] <= page.locator("#job-actions").bounding_box()["y"]
        page.keyboard.type("xa")
        expect(page.locator("#ticked")).to_have_text("2 selected")
        expect(page.locator("#selected button").first).to_be_focused()


def test_newer_jobs_and_queues_do_not_move_the_rows(browser, site):
    site.submit("older")
    with open_tab(browser, site.url, start="/ui/jobs") as page:
        top = page.locator("table").bounding_box()["y"]
        site.submit("newer", queue="mail")
        expect(page.get_by_text("Show 1 newer")).to_be_visible()
        assert page.locator("table").bounding_box()["y"] == top
        page.get_by_role("link", name="mail 1").click()
        expect(page.locator("tbody tr")).to_have_count(1)


def test_the_api_reference_fits_a_phone(browser, site):
    with open_tab(browser, site.url, width=375, start="/api/v1/docs", allowed="404|favicon|img-src") as page:
        assert page.evaluate("document.documentElement.scrollWidth") <= 375
