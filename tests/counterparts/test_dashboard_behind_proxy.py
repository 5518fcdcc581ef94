"""The dashboard below a path of nginx, in a real browser."""

from __future__ import annotations

from pathlib import Path

from playwright.sync_api import Browser, expect

from tests.counterparts.nginx_rig import nginx
from tests.dashboard.conftest import browser
from tests.dashboard.site import Site
from tests.dashboard.watching import open_tab
from tests.integration.serve_rig import running

__all__ = ["browser"]
PATIENCE = 30_000
GUIDE = Path(__file__).parents[2] / "docs/how-to/proxies.md"


def copy_configuration(url: str) -> str:
    """Return the configuration from the docs, with the two changes that these name for a path."""
    block = GUIDE.read_text().partition("```text\nlocation / {")[2].partition("```")[0]
    assert "proxy_pass http://127.0.0.1:3020;" in block
    return "location /blixard/ {" + block.replace("http://127.0.0.1:3020;", f"{url}/;")


def test_pages_work_below_a_path_of_a_proxy(browser: Browser, tmp_path: Path) -> None:
    with running(tmp_path) as server:
        site = Site(server.url)
        site.token = site.ask("POST", "/tokens", {"name": "admin", "scopes": ["admin"]})["secret"]
        (job,) = site.submit("first")
        with nginx({"proxy": copy_configuration(server.url)}) as ports:
            url = f"http://127.0.0.1:{ports['proxy']}"
            with open_tab(browser, url, start="/blixard/", allowed="401", is_signed_in=False) as page:
                expect(page).to_have_url(f"{url}/blixard/ui/")
                page.get_by_label("Token").fill(site.token)
                page.get_by_role("button", name="Log in").click()
                page.wait_for_url(f"{url}/blixard/ui/~*/")
                home = page.url
                page.get_by_role("navigation").get_by_role("link", name="Queues").click()
                expect(page).to_have_url(f"{home}queues")
                site.submit("second", queue="fresh")
                expect(page.locator("#row-fresh")).to_be_visible(timeout=PATIENCE)
                page.goto(f"/blixard/ui/jobs/{job}")
                page.get_by_role("button", name="Cancel").click()
                expect(page).to_have_url(f"{home}jobs/{job}")
                expect(page.locator("h1")).to_contain_text("cancelled")
                page.get_by_role("link", name="API reference").click()
                expect(page).to_have_url(f"{url}/blixard/api/v1/docs")
