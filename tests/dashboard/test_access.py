"""Who sees the dashboard and who may change something in it: the same as over the API."""

from __future__ import annotations

import html
import re

import httpx
import pytest

from blixard.server.dashboard import logins
from blixard.server.dashboard.login_page import MAX_FAILURES
from blixard.server.dashboard.routing import PAGES
from tests.support.path_keys import find_key
from tests.unit.server.api.harness import Api

UI = "http://127.0.0.1:3020/ui/"
OURS = {"Sec-Fetch-Site": "same-origin"}


async def log_in(api: Api, *scopes: str) -> str:
    """Give the client a cookie for a fresh token, and return the overview's URL."""
    secret = (await api.token(*scopes))["Authorization"].partition(" ")[2]
    answer = await api.tcp.post(UI + "login", data={"token": secret}, headers=OURS)
    assert answer.status_code == 303, answer.text
    return UI + find_key(answer)


async def test_the_root_leads_to_the_dashboard(api: Api) -> None:
    root = await api.tcp.get("http://127.0.0.1:3020/")
    assert (root.status_code, root.headers["location"]) == (302, "ui/"), "relative: a proxy may add a path"
    assert (await api.tcp.get("http://127.0.0.1:3020/ui")).headers["location"] == "ui/"


async def test_the_socket_needs_no_login(api: Api) -> None:
    answer = await api.trusted.get(UI)
    assert answer.status_code == 200
    assert "Run your first job" in answer.text
    assert "default-src 'none'" in answer.headers["content-security-policy"]


async def test_no_page_is_shown_without_a_login(api: Api) -> None:
    for page in PAGES:
        address = UI + re.sub(r"\(\?P<\w+>\[\^/\]\+\)", "x", page.pattern.pattern)
        answer = await api.tcp.request(page.method, address, headers=OURS)
        assert answer.status_code == 401, address
        assert "Log in" in answer.text
    assert (await api.tcp.get(UI + "live?view=jobs")).status_code == 401


async def test_a_login_lasts_until_its_token_is_revoked(api: Api) -> None:
    await log_in(api, "read")
    assert (await api.tcp.get(UI + "jobs")).status_code == 200

    (token,) = (await api.trusted.get("/tokens")).json()
    await api.trusted.delete(f"/tokens/{token['id']}")

    assert (await api.tcp.get(UI + "jobs")).status_code == 401


async def test_logging_out_ends_a_login_whose_cookie_is_due_to_be_sent_anew(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    await log_in(api, "read")
    monkeypatch.setattr(logins, "RENEW_AFTER_SECONDS", -1.0)
    await api.tcp.post(UI + "logout", headers={"Sec-Fetch-Site": "same-origin"})
    assert (await api.tcp.get(UI + "jobs")).status_code == 401


@pytest.mark.parametrize(
    ("seconds", "is_over"), [(logins.IDLE_SECONDS - 60, False), (logins.IDLE_SECONDS + 60, True)], ids=str
)
async def test_a_login_ends_when_nobody_comes_for_long(
    api: Api, monkeypatch: pytest.MonkeyPatch, seconds: float, is_over: bool
) -> None:
    await log_in(api, "read")
    now = api.plane.clock.now
    monkeypatch.setattr(api.plane.clock, "now", lambda: now() + int(seconds * 1e6))
    answer = await api.tcp.get(UI + "jobs")
    assert answer.status_code == (401 if is_over else 200)


async def test_each_refusal_is_one_clear_sentence(api: Api) -> None:
    (job,) = await api.submit()
    said = []

    async def note(method: str, place: str, **fields: str) -> None:
        answer = await api.tcp.request(method, UI + place, data=fields or None, headers=OURS)
        text = re.sub(r"<[^>]+>", "", answer.text.partition("<main")[2].partition(">")[2].partition("</main>")[0])
        said.append((answer.status_code, " ".join(html.unescape(text).split())))

    await log_in(api, "read")
    await note("GET", "jobs/job_00000000000000000000000000")
    await note("GET", "jobs?filter=colour:red")
    await note("GET", "jobs?filter=since:yesterday")
    await note("POST", "login", token="blx_wrong")
    expiring = (await api.trusted.post("/tokens", json={"name": "t", "scopes": ["read"], "expires_in": 60})).json()
    revoked = (await api.trusted.post("/tokens", json={"name": "r", "scopes": ["read"]})).json()
    await api.trusted.delete(f"/tokens/{revoked['token']['id']}")
    await note("POST", "login", token=revoked["secret"])
    await note("POST", f"jobs/{job}/cancel")
    now = api.plane.clock.now()
    object.__setattr__(api.plane.clock, "now", lambda: now + 61_000_000)
    await note("POST", "login", token=expiring["secret"])

    for (status, text), (wanted, words) in zip(said, REFUSALS, strict=True):
        assert status == wanted, text
        assert words in text


REFUSALS = (
    (404, "Job 'job_00000000000000000000000000' not found"),
    (200, "unknown filter colour:"),
    (200, "invalid time 'yesterday'"),
    (401, "The token is not valid"),
    (401, "The token is not valid"),
    (403, "This operation requires a token with the scope submit"),
    (401, "The token has expired"),
)


async def test_a_login_is_no_way_into_the_api(api: Api) -> None:
    await log_in(api, "admin")
    assert (await api.tcp.get("/stats")).status_code == 401


async def test_a_changed_cookie_is_worth_nothing(api: Api) -> None:
    home = await log_in(api, "read")
    (cookie,) = api.tcp.cookies.jar
    assert cookie.value is not None
    assert cookie.has_nonstandard_attr("HttpOnly")
    for value in (cookie.value[:-8] + "AAAAAAAA", "", "x", "é", "A" * 5000):
        raw = f"{cookie.name}={value}".encode()
        answer = await httpx.AsyncClient(transport=api.tcp._transport).get(home + "jobs", headers={b"Cookie": raw})
        assert answer.status_code == 401


@pytest.mark.parametrize("others", ['g_state={"i_l":0}', "=x", "a b;;;", "é=é", '"'])
async def test_cookies_of_other_programs_on_this_host_do_not_end_a_login(api: Api, others: str) -> None:
    home = await log_in(api, "read")
    (cookie,) = api.tcp.cookies.jar
    raw = f"{others}; {cookie.name}={cookie.value}; {others}".encode()
    answer = await httpx.AsyncClient(transport=api.tcp._transport).get(home + "jobs", headers={b"Cookie": raw})
    assert answer.status_code == 200


async def test_whoever_may_only_read_sees_no_buttons_and_cannot_push_them(api: Api) -> None:
    (job,) = await api.submit()
    await log_in(api, "read")
    page = await api.tcp.get(f"{UI}jobs/{job}")
    assert ">Cancel<" not in page.text

    answer = await api.tcp.post(f"{UI}jobs/{job}/cancel", headers=OURS)

    assert answer.status_code == 403
    assert "`submit`" not in answer.text
    assert "<code>submit</code>" in answer.text
    assert (await api.trusted.get(f"/jobs/{job}")).json()["state"] == "pending"


async def test_schedules_and_limits_cannot_be_changed_by_whoever_may_only_read(api: Api) -> None:
    spec = {"name": "report", "payload": {"kind": "command", "argv": ["true"]}}
    await api.trusted.put("/schedules/often", json={"schedule": {"spec": spec, "timing": {"every": 60}}})
    await api.trusted.put("/limits/api", json={"concurrency": 2})
    await log_in(api, "read")
    for place in ("schedules/often", "schedules", "limits/api", "queues"):
        page = (await api.tcp.get(UI + place)).text.partition("<main")[2]
        assert 'method="post"' not in page, place
    fields = {"name": "new", "command": "false", "every": "5", "concurrency": "9"}
    for place in ("schedules", "schedules/often/change", "schedules/often/remove", "limits", "limits/api/remove"):
        assert (await api.tcp.post(UI + place, data=fields, headers=OURS)).status_code == 403, place
    (schedule,) = (await api.trusted.get("/schedules")).json()["schedules"]
    assert (schedule["spec"]["payload"]["argv"], schedule["timing"]["every"]) == (["true"], 60)
    assert (await api.trusted.get("/limits")).json()[0]["rule"] == {"concurrency": 2}


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Sec-Fetch-Site": "cross-site"}, 403),
        ({"Sec-Fetch-Site": "same-site", "Origin": "http://127.0.0.1:3020"}, 403),
        ({"Sec-Fetch-Site": "none"}, 403),
        ({"Origin": "http://elsewhere.example"}, 403),
        ({"Origin": "null"}, 403),
        ({}, 403),
        ({"Origin": "http://127.0.0.1:3020"}, 303),
        ({"Sec-Fetch-Site": "same-origin"}, 303),
    ],
)
async def test_forms_of_other_sites_change_nothing(api: Api, headers: dict[str, str], status: int) -> None:
    (job,) = await api.submit()
    await log_in(api, "admin")
    answer = await api.tcp.post(f"{UI}jobs/{job}/cancel", headers=headers)
    assert answer.status_code == status
    assert (await api.trusted.get(f"/jobs/{job}")).json()["state"] == ("cancelled" if status == 303 else "pending")


async def test_wrong_tokens_are_refused_after_some(api: Api) -> None:
    async def try_one() -> int:
        return (await api.tcp.post(UI + "login", data={"token": "blx_wrong"}, headers=OURS)).status_code

    assert [await try_one() for _ in range(MAX_FAILURES + 1)] == [401] * MAX_FAILURES + [429]


async def test_a_login_leads_to_the_requested_page_and_nowhere_else(api: Api) -> None:
    secret = (await api.token("read"))["Authorization"].partition(" ")[2]
    pages = ["jobs/sch_1.2027-01-09T21:09:55Z", "jobs/a..b:/log?at=1:2", "limits/a%2F..%2Fb", "?a=/../b:", "jobs?a=:"]
    other_sites = [start + "elsewhere.example" for start in ("//", "https://", "https:", "/\\", " //", "'//")]
    outside = ["../../x", "jobs/../../x", "jobs/%2e%2E/.%2e/x", "jobs/a\\..\\..\\..\\x"]
    for wanted in (*pages, *other_sites, *outside):
        api.tcp.cookies.clear()
        answer = await api.tcp.post(UI + "login", data={"token": secret, "wanted": wanted}, headers=OURS)
        assert answer.headers["location"] == f"./{find_key(answer)}{wanted if wanted in pages else ''}"


async def test_a_link_on_another_site_leads_in_although_the_browser_keeps_the_cookie_back(api: Api) -> None:
    await api.token("read")
    answer = await api.tcp.get(UI + "jobs", headers={"Sec-Fetch-Site": "cross-site", "Cookie": "other=1"})
    assert answer.status_code == 200
    assert 'http-equiv="refresh"' in answer.text
