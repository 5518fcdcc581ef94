"""Bulk actions report what they leave out."""

from playwright.sync_api import expect

from tests.dashboard.watching import open_page

REPLACING = [{"unique": {"key": "k", "policy": "replace"}}]


async def test_a_progress_page_passes_the_counts_on(api, monkeypatch):
    monkeypatch.setattr("blixard.core.services.jobs.bulk.MAX_BATCH_JOBS", 1)
    monkeypatch.setattr("blixard.server.dashboard.pages.jobs_bulk.BULK_SECONDS", -1)
    spec = {"name": "digest", "payload": {"kind": "command", "argv": ["true"]}}
    for _ in range(3):
        await api.client.post("/jobs", json={"spec": spec, "jobs": REPLACING})
    form = {"action": "retry", "filter": "state:cancelled", "skipped_replaced": "7"}
    page = await api.client.post(
        "http://127.0.0.1:3020/ui/jobs/all", data=form, headers={"sec-fetch-site": "same-origin"}
    )
    assert 'name="skipped_replaced" value="8"' in page.text


def test_a_retry_counts_replaced_jobs(site, browser):
    ids = [site.submit("digest", jobs=REPLACING)[0] for _ in range(5)]
    site.ask("POST", f"/jobs/{ids[-1]}/cancel")
    site.ask("POST", "/paused-functions", {"name": "digest"})
    preview = f"{site.url}/ui/jobs/all?action=retry&filter=name:digest state:cancelled"
    page = open_page(browser, site.url)
    page.goto(preview)
    expect(page.get_by_text("This skips 4 jobs replaced")).to_be_visible()
    page.get_by_label("Spread over").fill("1m")
    page.get_by_role("button", name="Retry", exact=True).click()
    expect(page.get_by_text("1 job retried.")).to_contain_text("'digest' is paused")
    page.goto(preview)
    expect(page.get_by_text("This skips 4 jobs replaced")).to_be_visible()
    page.close()
