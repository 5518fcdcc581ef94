"""The workload page, and what a revoked token leaves behind."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from blixard.domain.identifiers.ids import new_id
from tests.dashboard.site import HURT, Site, Worker
from tests.dashboard.watching import open_page
from tests.integration.serve_rig import running
from tests.support.triggers import SECRET, deliver
from tests.waiting import until

SPEC = {"name": "mine", "payload": {"kind": "command", "argv": ["true"]}}
SCHEDULE = {"schedule": {"spec": SPEC, "timing": {"every": 3600}}}


async def test_revoking_lists_only_what_the_token_left_active(api):
    async def send(headers, method, path, body=None):
        response = await api.client.request(method, path, json=body, headers=headers)
        assert response.is_success, response.text
        return response.json()

    leaked, namesake = await api.token("admin"), await api.token("admin")
    leaked_id = (await send(leaked, "GET", "/whoami"))["token"]
    made = await send(leaked, "POST", "/tokens", {"name": "child", "scopes": ["admin"]})
    child = {"Authorization": f"Bearer {made['secret']}"}
    for headers, name in ((child, "miner"), (leaked, "paused"), (namesake, "honest")):
        await send(headers, "PUT", f"/schedules/{name}", SCHEDULE)
    await send(namesake, "POST", "/schedules/paused/pause")
    invalid = {"schedule": {"spec": SPEC, "timing": {"cron": "never"}}}
    assert (await api.client.put("/schedules/honest", json=invalid, headers=leaked)).is_client_error
    await send(leaked, "PUT", "/triggers/door", {"trigger": {"source": "github", "events": ["push"], "spec": SPEC}})
    await send(leaked, "POST", "/members", {"kind": "person", "name": "eve@example.com", "role": "viewer"})
    await send(leaked, "POST", "/jobs", {"spec": SPEC, "jobs": [{}, {}]})
    await send(namesake, "POST", "/jobs", {"spec": SPEC, "jobs": [{}]})
    creations = (await send(leaked, "DELETE", f"/tokens/{leaked_id}"))["creations"]
    assert [(each["kind"], each["name"], each["count"]) for each in creations] == [
        ("token", "child", 1),
        ("member", "eve@example.com", 1),
        ("schedule", "miner", 1),
        ("trigger", "door", 1),
        ("jobs", "t", 2),
    ]


async def test_revoking_names_the_jobs_of_schedules_and_triggers(api):
    leaked = await api.token("admin")
    for name in ("miner", "paused"):
        await api.client.put(f"/schedules/{name}", json=SCHEDULE, headers=leaked)
        await api.trusted.post(f"/schedules/{name}/run", json={})
    await api.trusted.post("/schedules/paused/pause")
    body = {"trigger": {"source": "standard", "spec": SPEC}, "secret": SECRET}
    (await api.client.put("/triggers/door", json=body, headers=leaked)).raise_for_status()
    trigger = (await api.trusted.get("/triggers/door")).json()["id"]
    await deliver(api.plane, trigger, "first")
    token = (await api.client.get("/whoami", headers=leaked)).json()["token"]
    await api.trusted.delete(f"/tokens/{token}")
    creations = await api.plane.tokens.list_creations(token, None)
    assert [command.partition("default ")[2] for each in creations for _, command in each.remedies] == [
        "schedule pause miner",
        "cancel --schedule miner",
        "cancel --schedule paused",
        "trigger pause door",
        f"cancel --actor {trigger}",
    ]


@pytest.mark.release
def test_a_slow_function_and_a_busy_tenant(site, browser):
    worker = Worker(site)
    worker.register()
    site.submit(HURT)
    worker.end(worker.claim(1)[0], kind="completed", exit_code=0)
    site.submit("mail", 3, share={"key": "acme corp"})
    page = open_page(browser, site.url)
    page.goto(f"{site.url}/ui/")
    page.get_by_role("link", name="Run times per function").click()
    expect(page.get_by_role("heading", name="Run times")).to_be_visible()
    until(lambda: site.ask("GET", "/workload")["functions"], "the job is counted")
    page.get_by_role("link", name="24 h").click()
    expect(page.get_by_role("cell", name=HURT)).to_be_visible()
    assert page.evaluate("window.hurt") is None
    page.get_by_role("link", name="acme corp").click()
    expect(page.locator("table.jobs tbody tr")).to_have_count(3)
    page.close()


def test_revoking_a_leaked_token(browser, tmp_path):
    with running(tmp_path) as server:
        site = Site(server.url)
        site.token = site.ask("POST", "/tokens", {"name": "admin", "scopes": ["admin"]})["secret"]
        page = browser.new_page()
        made = site.ask("POST", "/tokens", {"name": "leaked", "scopes": ["admin"]})
        leaked = Site(site.url, made["secret"])
        leaked.ask("PUT", "/schedules/miner", SCHEDULE)
        leaked.ask("PUT", "/secrets/KEY", {"value": "long enough"})
        leaked.ask("POST", "/sandboxes", {"id": new_id("box"), "name": "shell"})
        jobs = leaked.submit("mine") + site.submit("mine")
        page.goto(f"{site.url}/ui/settings")
        page.get_by_label("Token").fill(site.token)
        page.get_by_role("button", name="Log in").click()
        row = page.locator(f"#row-{made['token']['id']}")
        row.get_by_role("button", name="Revoke…").click()
        row.get_by_role("button", name="Revoke it").click()
        expect(page.locator(".list b")).to_have_text(
            ["schedule miner", "secret KEY", "1 unfinished job from leaked", "sandbox shell"]
        )
        expect(page.get_by_text("blixard --namespace default schedule pause miner")).to_be_visible()
        page.goto(f"{site.url}/ui/jobs?filter=actor:leaked", wait_until="commit")
        expect(page.locator("table.jobs tbody tr")).to_have_count(1)
        page.get_by_role("button", name="Cancel…").click()
        page.get_by_role("button", name="Cancel", exact=True).click()
        page.wait_for_url("**/jobs?*")
        assert [site.state(job) for job in jobs] == ["cancelled", "pending"]
        page.close()
