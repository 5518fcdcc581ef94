"""Sign-in by an identity provider: the whole way of a browser, and who is turned away."""

from __future__ import annotations

import html
import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from urllib.parse import parse_qs, urljoin, urlsplit

import pytest
from playwright.sync_api import Browser, expect

from blixard.config.settings import LoginSettings
from blixard.domain.person import MemberKind
from blixard.protocol.people import SetMemberRequest
from blixard.protocol.route import AccessRole
from blixard.server.api.auth.identity_provider import IdentityProvider
from tests.dashboard.watching import open_tab
from tests.identity import RunningProvider, run_provider
from tests.integration.serve_rig import running as run_server
from tests.support.path_keys import find_key
from tests.unit.server.api.harness import Api, open_api

UI = "http://127.0.0.1:3020/ui/"
FROM_THERE = {"Sec-Fetch-Site": "cross-site"}
ADA = {"email": "ada@acme.example", "email_verified": True, "groups": ["data-eng"]}
BOB = {"email": "bob@acme.example", "email_verified": True}


@pytest.fixture(scope="module")
def provider() -> Iterator[RunningProvider]:
    with run_provider(ada=ADA, bob=BOB, eve={**BOB, "email_verified": False}) as running:
        yield running


@pytest.fixture
async def api(tmp_path: Path, provider: RunningProvider) -> AsyncIterator[Api]:
    client = IdentityProvider(LoginSettings(issuer=provider.issuer, client_id="blixard", client_secret="s"))
    async with open_api(tmp_path, provider=client, owner_groups=("root",)) as opened:
        await opened.plane.namespaces.add("default", "data")
        request = SetMemberRequest(kind=MemberKind.GROUP, name="data-eng", role=AccessRole.EDITOR)
        await opened.plane.people.set_member("data", request)
        yield opened
    await client.close()


async def _go_to_provider(api: Api, place: str = "jobs") -> str:
    """Open a page and click on the button for the provider; return where it leads."""
    page = await api.tcp.get(UI + place)
    assert page.status_code == 401
    link = re.search(r'href="([^"]*sign-in\?[^"]*)"', page.text)
    assert link is not None, page.text
    answer = await api.tcp.get(urljoin(UI + place, html.unescape(link[1])), headers={"Referer": UI + place})
    assert answer.status_code == 303
    assert "SameSite=Lax" in answer.headers["set-cookie"]
    return answer.headers["location"]


async def test_the_way_to_the_provider_and_back_opens_the_wanted_page(api: Api, provider: RunningProvider) -> None:
    back = provider.send_back(await _go_to_provider(api, "@data/jobs?state=failed"), "ada")
    assert back.startswith(UI + "signed-in?")
    page = await api.tcp.get(back, headers=FROM_THERE)
    assert page.status_code == 200
    assert (
        f'content="0; url={find_key(page)}@data/jobs?state=failed"' in page.text
    )  # a page, since the new cookie does not come along with a redirect
    assert (await api.tcp.get(UI + "@data/jobs?state=failed")).status_code == 200
    assert (await api.tcp.get("/jobs")).status_code == 401  # the cookie opens the dashboard only
    log = (await api.trusted.get("/audit", headers={"Blixard-Namespace": "*"})).json()
    assert [(each["actor"], each["role"], each["action"]) for each in log if each["action"] == "sign_in"] == [
        ("ada@acme.example", "editor", "sign_in")
    ]
    await api.tcp.post(UI + "logout", headers={"Sec-Fetch-Site": "same-origin"})
    assert (await api.tcp.get(UI + "jobs")).status_code == 401


async def test_a_sign_in_opens_a_job_with_colons_in_its_id(api: Api, provider: RunningProvider) -> None:
    path = "@data/jobs/sch_1.2027-01-09T21:09:55Z"
    page = await api.tcp.get(provider.send_back(await _go_to_provider(api, path), "ada"), headers=FROM_THERE)
    assert f'content="0; url={find_key(page)}{path}"' in page.text


async def test_an_answer_counts_in_the_browser_that_asked(api: Api, provider: RunningProvider) -> None:
    back = provider.send_back(await _go_to_provider(api), "ada")
    mine = dict(api.tcp.cookies)
    api.tcp.cookies.clear()
    page = await api.tcp.get(back, headers=FROM_THERE)
    assert page.status_code == 401
    assert "was started in another browser" in page.text
    api.tcp.cookies.update(mine)
    page = await api.tcp.get(back.replace("state=", "state=x"), headers=FROM_THERE)
    assert "does not match this sign-in" in page.text
    later = api.plane.clock.now() + 601_000_000
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(api.plane.clock, "now", lambda: later, raising=False)
        assert "Login expired" in (await api.tcp.get(back, headers=FROM_THERE)).text
    assert (await api.tcp.get(back, headers=FROM_THERE)).status_code == 200


async def test_who_is_no_member_is_told_whom_to_ask(api: Api, provider: RunningProvider) -> None:
    back = provider.send_back(await _go_to_provider(api), "bob")
    page = await api.tcp.get(back, headers=FROM_THERE)
    assert page.status_code == 403
    for words in ("no role on this server", "the group root", "member add NAMESPACE bob@acme.example"):
        assert words in page.text
    (entry,) = (await api.trusted.get("/audit")).json()
    assert (entry["actor"], entry["action"], entry["outcome"]) == ("bob@acme.example", "sign_in", "not_a_member")


async def test_an_unverified_address_is_named_as_the_reason_for_no_role(api, provider):
    page = await api.tcp.get(provider.send_back(await _go_to_provider(api), "eve"), headers=FROM_THERE)
    assert (page.status_code, "does not mark it as verified" in page.text) == (403, True)


async def test_a_rejected_groups_scope_is_left_out_once(api, provider, monkeypatch):
    listing = {"openid-configuration": lambda facts, _: {**facts, "scopes_supported": ["openid", "email", "groups"]}}
    monkeypatch.setattr(provider, "overrides", listing)

    async def reject(address, scope):
        query = parse_qs(urlsplit(address).query)
        assert (query["scope"], query["redirect_uri"]) == ([scope], [UI + "signed-in"])
        return await api.tcp.get(f"{UI}signed-in?error=invalid_scope&state={query['state'][0]}", headers=FROM_THERE)

    second = (await reject(await _go_to_provider(api), "openid email groups")).headers["location"]
    assert "login.scopes" in (await reject(second, "openid email")).text
    page = await api.tcp.get(provider.send_back(second, "ada"), headers=FROM_THERE)
    assert f'content="0; url={find_key(page)}jobs"' in page.text


async def test_a_failing_userinfo_endpoint_takes_no_groups_away(api, provider, monkeypatch):
    async def sign_in(who):
        return await api.tcp.get(provider.send_back(await _go_to_provider(api), who), headers=FROM_THERE)

    monkeypatch.setattr(provider, "forge", lambda c, signer: signer.sign({k: v for k, v in c.items() if k != "groups"}))
    assert (await sign_in("ada")).status_code == 200
    session = dict(api.tcp.cookies)
    api.tcp.cookies.clear()
    monkeypatch.setattr(provider, "overrides", {"userinfo": lambda *_: ({"error": "down"}, 500)})
    page = await sign_in("ada")
    assert (page.status_code, "status 500" in page.text) == (503, True)
    request = SetMemberRequest(kind=MemberKind.PERSON, name=BOB["email"], role=AccessRole.VIEWER)
    await api.plane.people.set_member("data", request)
    assert (await sign_in("bob")).status_code == 200  # His role needs no groups.
    api.tcp.cookies.clear()
    api.tcp.cookies.update(session)
    assert (await api.tcp.get(UI + "@data/jobs")).status_code == 200


async def test_who_has_several_namespaces_gets_one_in_the_address(api: Api, provider: RunningProvider) -> None:
    await api.plane.namespaces.add("default", "web")
    request = SetMemberRequest(kind=MemberKind.PERSON, name="ada@acme.example", role=AccessRole.VIEWER)
    await api.plane.people.set_member("web", request)
    await api.tcp.get(provider.send_back(await _go_to_provider(api), "ada"), headers=FROM_THERE)
    answer = await api.tcp.get(UI + "jobs?state=failed")
    assert answer.headers["location"] == "./@data/jobs?state=failed"
    page = await api.tcp.get(UI + "@data/jobs")
    assert 'href="./../@web/jobs"' in page.text
    assert (await api.tcp.get(UI + "@default/jobs")).status_code == 403


async def test_members_and_people_have_a_page(api: Api, provider: RunningProvider) -> None:
    ours = {"Sec-Fetch-Site": "same-origin"}
    form = {"kind": "person", "name": "ada@acme.example", "role": "admin"}
    assert (await api.trusted.post(UI + "@web/members", data=form, headers=ours)).status_code == 404
    assert (await api.trusted.post(UI + "members", data=form, headers=ours)).status_code == 303
    await api.tcp.get(provider.send_back(await _go_to_provider(api), "ada"), headers=FROM_THERE)
    assert 'href="./members"' in (await api.tcp.get(UI + "settings")).text
    page = (await api.tcp.get(UI + "members")).text  # an admin of `default` is an owner, who sees people, too
    assert page.count("ada@acme.example") >= 2
    (person,) = (await api.trusted.get("/people")).json()
    await api.trusted.post(UI + f"people/{person['id']}", data={"is_disabled": "yes"}, headers=ours)
    assert (await api.tcp.get(UI + "members")).status_code == 401
    assert ">Enable<" in (await api.trusted.get(UI + "members")).text
    del form["role"]
    await api.trusted.post(UI + "members/remove", data=form, headers=ours)
    assert (await api.trusted.get("/members")).json() == []


async def test_a_provider_that_is_away_leaves_tokens(tmp_path: Path) -> None:
    away = IdentityProvider(LoginSettings(issuer="http://127.0.0.1:9", client_id="blixard"))
    async with open_api(tmp_path, provider=away) as api:
        token = await api.token("read")
        page = await api.tcp.get(UI + "sign-in")
        assert page.status_code == 503
        assert "Cannot reach the identity provider" in page.text
        assert (await api.tcp.get(UI + "jobs", headers=token)).status_code == 200
    await away.close()


async def test_without_a_provider_there_is_no_button(tmp_path: Path) -> None:
    async with open_api(tmp_path) as api:
        await api.token("read")
        assert "sign-in?" not in (await api.tcp.get(UI)).text
        assert (await api.tcp.get(UI + "sign-in")).status_code == 404


def test_a_real_browser_signs_in(browser: Browser, provider: RunningProvider, tmp_path: Path) -> None:
    settings = {
        "login": {"issuer": provider.issuer, "client_id": "blixard", "client_secret": "s", "owners": ["data-eng"]}
    }
    with (
        run_server(tmp_path, others=settings) as server,
        open_tab(
            browser, server.url, allowed="40[14]|localhost", others=(provider.issuer,), is_signed_in=False
        ) as page,
    ):
        page.goto("/ui/jobs")
        page.get_by_role("link", name="Sign in with localhost").click()
        page.get_by_role("button", name="Authorize as ada").click()
        expect(page.get_by_role("heading", name="Jobs")).to_be_visible()
        assert re.search(r"/ui/~\w+/jobs$", page.url)
        page.get_by_role("button", name="Log out").click()
        expect(page.get_by_role("heading", name="Log in")).to_be_visible()
        page.goto("/ui/members")
        page.get_by_role("link", name="Sign in with localhost").click()
        page.get_by_role("button", name="Authorize as ada").click()
        page.get_by_role("button", name="Disable").click()  # it ends the sign-in of the person who pushes it
        expect(page.get_by_role("heading", name="Log in")).to_be_visible()
