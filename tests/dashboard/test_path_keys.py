"""Other ports of the host receive the login cookie, so it is worth nothing without the key in the URL."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urljoin

import httpx
import pytest
from playwright.sync_api import expect

from blixard.server.dashboard import logins
from tests.dashboard.site import Site
from tests.dashboard.visitor import UI, Document
from tests.dashboard.watching import open_tab
from tests.integration.serve_rig import running
from tests.support import own_user
from tests.support.path_keys import KEY, find_key

REMOTE_TLS = {"Host": "blixard.test", "X-Forwarded-Proto": "https"}


def create_client(api, **headers):
    """Return a client that keeps cookies, but adds no key."""
    return httpx.AsyncClient(transport=api.tcp._transport, headers={"Sec-Fetch-Site": "same-origin", **headers})


async def log_in(api, client, page="login", **fields):
    secret = (await api.token("owner"))["Authorization"].removeprefix("Bearer ")
    return await client.post(UI + page, data={"token": secret, **fields})


@pytest.mark.parametrize("is_link", [False, True], ids=["token", "link"])
async def test_a_cookie_alone_gives_no_access_and_does_not_reveal_its_key(api, monkeypatch, is_link):
    monkeypatch.setattr(logins, "RENEW_AFTER_SECONDS", -1.0)
    user, link = create_client(api), api.context.sign_in_links.create()
    key = find_key(await (user.get(link) if is_link else log_in(api, user)))
    other_key = find_key(await log_in(api, create_client(api)))
    assert (await user.get(f"{UI}{key}jobs")).status_code == 200
    (renewed,) = user.cookies.values()

    for thief in (
        create_client(api, Cookie=f"blixard_login_3020={renewed}"),
        create_client(api, Cookie=f"__Host-blixard_login={renewed}", **REMOTE_TLS),
    ):
        responses = [await thief.get(UI + page) for page in ("", "live?view=jobs&once=1", f"{other_key}jobs")]
        responses.append(await thief.post(UI + "logout"))
        assert [each.status_code for each in responses] == [401] * 4
        responses.append(await thief.get(f"{UI}link?code=wrong"))
        assert not any(key in f"{each.headers} {each.text}" for each in responses)
    assert (await create_client(api).get(f"{UI}{key}jobs")).status_code == 401
    assert (await user.get(f"{UI}{key}jobs")).status_code == 200


@pytest.mark.parametrize(
    ("headers", "has_key"),
    [
        (REMOTE_TLS, False),
        ({"X-Forwarded-Host": "blixard.test", "X-Forwarded-Proto": "https"}, False),
        ({"Host": "blixard.test:3020"}, True),
        *((REMOTE_TLS | {"Host": host}, True) for host in ("127.0.0.1:3020", "[::1]", "localhost", "a.localhost:1")),
    ],
)
async def test_only_a_remote_host_with_tls_needs_no_key(api, headers, has_key):
    response = await log_in(api, create_client(api, **headers))
    copy = create_client(api, Cookie=response.headers["set-cookie"].partition(";")[0], **headers)
    assert bool(find_key(response)) is has_key
    assert (await copy.get(UI + "jobs")).status_code == (401 if has_key else 200)


async def test_a_login_at_an_old_key_leads_to_the_same_page_with_a_new_one(api):
    await api.plane.namespaces.add("default", "data")
    user = create_client(api)
    response = await log_in(api, user, "~0123/@data/login", wanted="jobs?filter=mail")
    url = urljoin(str(response.url), response.headers["location"])
    assert KEY.sub("KEY/", url) == f"{UI}KEY/@data/jobs?filter=mail"
    assert urljoin(UI, "/api/v1/docs") in Document(await user.get(url)).links


@pytest.fixture
def other_port():
    """Another program on this host, with the headers of the requests that it has received."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            server.received.append(self.headers)
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.received = []
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server
        server.shutdown()


def test_a_browser_gives_another_port_no_key_but_adds_it_to_plain_links(browser, tmp_path, other_port):
    other = f"http://127.0.0.1:{other_port.server_port}/"
    with (
        running(tmp_path) as server,
        open_tab(browser, server.url, allowed="401", others=(other,), is_signed_in=False) as page,
    ):
        (job,) = Site(server.url).submit("report")
        page.goto(own_user.create_link(server.url))
        home = page.url
        page.evaluate("url => { location.href = url; }", other)
        page.wait_for_url(other)
        headers = other_port.received[0]
        assert httpx.get(f"{server.url}/ui/", headers={"Cookie": headers["Cookie"]}, trust_env=False).status_code == 401
        assert not KEY.search(str(headers))

        for key in ("", "~0123/"):  # a bookmark, and another user's link
            page.goto(f"/ui/{key}jobs/{job}?a=b#main", wait_until="commit")
            expect(page).to_have_url(f"{home}jobs/{job}?a=b#main")
            expect(page.locator("h1")).to_contain_text("report")
