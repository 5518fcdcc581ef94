"""A link signs the server's user in to the dashboard once."""

from __future__ import annotations

import re
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, expect

from blixard.errors import LoginFailed, Unauthenticated
from blixard.server.api.auth.sign_in_links import LINK_SECONDS, MAX_KEPT, SignInLinks
from blixard.testing import FakeClock
from tests.dashboard.site import Site
from tests.dashboard.watching import open_tab
from tests.integration.serve_rig import running
from tests.support import own_user
from tests.support.pages import UI
from tests.unit.server.api.harness import URL, Api

SAME_ORIGIN = {"Sec-Fetch-Site": "same-origin"}


async def create_link(api: Api) -> str:
    url: str = (await api.trusted.post("/sign-in/link")).json()["url"]
    return url


async def test_a_link_signs_in_one_browser(api: Api) -> None:
    link = await create_link(api)
    assert (await api.tcp.get(UI + "jobs")).status_code == 401
    assert (await api.tcp.head(link)).status_code == 401

    assert (await api.tcp.get(link)).status_code == 303
    assert (await api.tcp.get(UI + "namespaces")).status_code == 200
    assert (await api.tcp.get(link)).status_code == 303, "the same browser may open it again"
    assert (await api.tcp.get("/jobs")).status_code == 401, "the cookie does not open the API"

    api.tcp.cookies.clear()
    refused = await api.tcp.get(link)
    assert (refused.status_code, "set-cookie" in refused.headers) == (401, False)
    assert "already been used" in refused.text
    assert (await api.trusted.get("/tokens")).json() == []


@pytest.mark.parametrize(("query", "status"), [("", 401), ("?code=wrong", 401), ("?code=%ff", 400)])
async def test_a_wrong_code_signs_nobody_in(api: Api, query: str, status: int) -> None:
    await create_link(api)
    assert (await api.tcp.get(f"{UI}link{query}")).status_code == status
    assert not api.tcp.cookies


async def test_logging_out_ends_copies_of_the_cookie(api: Api) -> None:
    await api.tcp.get(await create_link(api))
    copy = dict(api.tcp.cookies)
    assert (await api.tcp.post(UI + "logout", headers=SAME_ORIGIN)).status_code == 303
    api.tcp.cookies.update(copy)
    assert (await api.tcp.get(UI + "jobs")).status_code == 401


async def test_no_token_gets_a_link_even_on_the_socket(api: Api) -> None:
    owner = await api.token("owner")
    for client in (api.tcp, api.trusted):
        assert (await client.post("/sign-in/link", headers=owner)).status_code == 403


async def test_the_audit_log_notes_the_sign_in(api: Api) -> None:
    await api.token("read")
    await api.tcp.get(await create_link(api))
    assert '"sign_in"' in (await api.trusted.get("/audit")).text


def create_code(links: SignInLinks) -> str:
    return links.create().partition("=")[2]


def test_a_link_expires() -> None:
    clock = FakeClock()
    links = SignInLinks(URL, clock)
    early, late = create_code(links), create_code(links)
    clock.advance(LINK_SECONDS - 1)
    links.redeem(early)
    clock.advance(1)
    with pytest.raises(LoginFailed):
        links.redeem(late)


def test_only_the_newest_links_and_sessions_are_kept() -> None:
    links = SignInLinks(URL, FakeClock())
    oldest, *codes = (create_code(links) for _ in range(MAX_KEPT + 1))
    with pytest.raises(LoginFailed):
        links.redeem(oldest)

    first, second, *_ = map(links.redeem, codes)
    links.redeem(create_code(links))
    links.check_session(second)
    with pytest.raises(Unauthenticated):
        links.check_session(first)


def test_a_browser_follows_a_link_and_the_login_ends_with_the_server(browser: Browser, tmp_path: Path) -> None:
    with running(tmp_path) as server, open_tab(browser, server.url, allowed="401", is_signed_in=False) as page:
        (job,) = Site(server.url).submit("report")
        page.goto("/ui/")
        expect(page.get_by_text("blixard dashboard")).to_be_visible()
        page.goto(own_user.create_link(server.url))
        expect(page).to_have_url(re.compile(r"/ui/~\w+/$"))
        home = urlsplit(page.url).path
        page.goto(f"{home}jobs/{job}")
        page.get_by_role("button", name="Cancel").click()
        expect(page.locator("h1")).to_contain_text("cancelled")
        (login,) = (cookie for cookie in page.context.cookies() if "login" in cookie["name"])
    with running(tmp_path) as again:
        cookie = f"blixard_login_{again.url.rpartition(':')[2]}={login['value']}"
        assert own_user.get(again.url + home, headers={"Cookie": cookie}).status_code == 401
