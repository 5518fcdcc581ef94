"""Forms in a real browser, on a wide and on a phone-sized window."""

import re

import pytest
from playwright.sync_api import expect

from tests.dashboard.site import Worker
from tests.dashboard.watching import barriers, open_tab

pytestmark = pytest.mark.parametrize("width", [1280, 390])
COMMAND = {"kind": "command", "argv": ["sh", "-c", "echo one\r\necho  'two'"]}


def count_jobs(site, name):
    return len(site.ask("GET", f"/jobs?name={name}")["jobs"])


def test_a_double_click_or_a_reload_acts_once(browser, site, width):
    name = f"copied{width}"
    (job,) = site.submit(name, requirements={"labels": {"gpu": "none"}})
    with open_tab(browser, site.url, width=width) as page:
        page.goto(f"/ui/jobs/{job}")
        site.ask("POST", f"/jobs/{job}/cancel")
        expect(page.get_by_role("button", name="Retry")).to_be_visible()  # The buttons now come from a live update.
        with page.expect_request(lambda request: request.method == "POST") as sent:
            page.get_by_role("button", name="Run a copy").dblclick()
        expect(page.get_by_role("status").first).to_have_text("New job submitted.")
        headers = {"Origin": site.url, "Content-Type": "application/x-www-form-urlencoded"}
        assert page.request.post(sent.value.url, data=sent.value.post_data, headers=headers).url == page.url
        assert count_jobs(site, name) == 2
        page.go_back()
        page.get_by_role("button", name="Run a copy").click()
        expect(page.get_by_role("status").first).to_have_text("New job submitted.")
        assert count_jobs(site, name) == 3

        site.ask(
            "PUT", f"/triggers/{name}", {"trigger": {"source": "github", "spec": {"name": "sh", "payload": COMMAND}}}
        )
        page.goto(f"/ui/triggers/{name}")
        page.get_by_text("Replace the secret").click()
        page.get_by_role("button", name="Replace").dblclick()
        expect(page.locator("pre.secret")).to_contain_text("whsec_")
        page.reload()
        expect(page.get_by_role("status").first).to_contain_text("this was already done")
        assert "whsec_" not in page.content()


@pytest.mark.parametrize("script", [True, False])
def test_a_double_click_gives_one_approval(browser, site, width, script):
    worker = Worker(site, session=f"worker_{width}_{script}")
    worker.register()
    (job,) = site.submit("approval", jobs=[{"priority": 9}])
    (ref,) = worker.claim(1)

    def wait(number):
        body = {"ref": ref, "number": number, "kind": "wait", "payload": {"position": number - 1, "name": "approve"}}
        return site.ask("POST", f"/workers/{worker.session}/calls", body)["payload"]

    wait(1)
    worker.end(ref, kind="suspended", exit_code=0)
    with open_tab(browser, site.url, width=width, script=script) as page:
        page.goto(f"/ui/jobs/{job}")
        page.get_by_label("Value as JSON").fill('"yes"')
        page.get_by_role("button", name="Send").dblclick()
        expect(page.get_by_role("status").first).to_contain_text("was sent")
    (ref,) = worker.claim(1)
    assert ["yes" in str(wait(number)) for number in (1, 2)] == [True, False]
    worker.end(ref, kind="completed", exit_code=0)


def test_a_mistake_and_a_conflict_keep_the_edit(browser, site, width):
    path = f"/schedules/nightly{width}"
    schedule = {"spec": {"name": "sh", "payload": COMMAND}, "timing": {"cron": "0 3 1 1 *"}}
    site.ask("PUT", path, {"schedule": schedule})
    with open_tab(browser, site.url, width=width, allowed="400|409") as page:
        page.goto(f"/ui{path}")
        page.get_by_text("Change the schedule").click()
        cron, save = page.get_by_label("Cron"), page.get_by_role("button", name="Save")
        cron.fill("at four")
        save.click()
        expect(cron).to_have_accessible_description(re.compile("^Invalid cron expression 'at four'"))
        expect(cron).to_be_focused()
        expect(page.locator(".field-error")).to_be_in_viewport()
        assert barriers(page) == {}
        site.ask("PUT", path, {"schedule": schedule | {"overlap": "skip"}, "replace": True})
        cron.fill("0 4 1 1 *")
        save.click()
        expect(page.locator(".field-error")).to_contain_text("has changed since")
        save.click()
        expect(page.get_by_role("status").first).to_have_text("Schedule updated.")
    saved = site.ask("GET", path)
    assert (saved["timing"], saved["overlap"], saved["spec"]["payload"]) == ({"cron": "0 4 1 1 *"}, "skip", COMMAND)


def test_a_limit_and_the_export_are_visible(browser, site, width):
    site.submit("mail", queue="mail", requirements={"labels": {"gpu": "none"}})
    site.ask("PUT", "/queues/mail/limit", {"concurrency": 7})
    with open_tab(browser, site.url, width=width) as page:
        page.goto("/ui/queues")
        expect(page.get_by_text("7 at a time").filter(visible=True)).to_have_count(1)
        page.goto("/ui/jobs")
        expect(page.get_by_role("link", name="CSV")).to_be_visible()


def test_the_values_of_settings_have_room(browser, site, width):
    with open_tab(browser, site.url, width=width) as page:
        page.goto("/ui/settings")
        # This server does not list its settings.
        row = '<td class="mono">webhooks.allow_private_addresses_and_more</td><td class="mono">"/var/lib/blixard"</td>'
        table = f'<section class="card"><table class="dense settings"><tr>{row}</tr></table></section>'
        room = page.locator("main").evaluate(
            "(main, html) => { main.innerHTML = html; return main.querySelector('td + td').offsetWidth }", table
        )
        assert room > 120
