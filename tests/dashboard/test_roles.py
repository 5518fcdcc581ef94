"""Every page and action of the route table works for every role, or is not offered to it."""

import html
import re
from collections import defaultdict
from urllib.parse import urljoin

import pytest

from blixard.protocol import routes
from blixard.server.dashboard.routing import PAGES
from tests.dashboard.full_store import LAST, NAMESPACE, NOT_OFFERED, ROLES, open_all, open_full_store, path_of
from tests.dashboard.visitor import UI, Visitor, route_of


@pytest.fixture
async def store(tmp_path):
    async with open_full_store(tmp_path) as opened:
        yield opened


async def log_in_as_member(store):
    """Log in as a user who is an admin in the store's namespace, and a viewer in another one."""
    for namespace, role in ((NAMESPACE, "admin"), ("default", "viewer")):
        body = {"kind": "group", "name": "staff", "role": role}
        await store.ask("POST", routes.SET_MEMBER.path, body, namespace=namespace)
    visitor = Visitor(store.api, f"{UI}@{NAMESPACE}/")
    await visitor.log_in(await store.api.plane.tokens.sign_in(store.values["person"][0], "laptop", 600))
    return visitor


@pytest.mark.parametrize("role", [*ROLES, "member"])
async def test_every_page_and_link_works_or_is_not_offered(store, role):
    visitor = await (log_in_as_member(store) if role == "member" else store.log_in(role))
    opened = {page.url: page for page in await open_all(store, visitor)}
    faults = {url: page.text for url, page in opened.items() if page.status not in {200, 403, 404}}
    for page in [page for page in opened.values() if page.status == 200 and page.text]:  # not the fragments
        for link in page.links:
            if link.startswith(UI) and link not in opened:
                opened[link] = await visitor.open(link)
            if link in opened and opened[link].status != 200:
                faults[link] = f"{opened[link].text} (linked from {page.url})"
    assert not faults, "\n".join(f"{what}: {text}" for what, text in faults.items())
    if role == "owner":
        shown = {route_of("GET", url) for url, page in opened.items() if page.status == 200 and "/static/" not in url}
        assert [path_of(page) for page in PAGES if page.method == "GET" and page not in shown] == []


@pytest.mark.parametrize("role", ROLES)
async def test_every_offered_action_works(store, role):
    visitor = await store.log_in(role)
    offers = defaultdict(list)
    for page in await open_all(store, visitor):
        for form in page.forms:
            for label in form.buttons:
                offers[form.url, label].append(page.url)
    faults, done = {}, set()
    for url, label in sorted(offers, key=lambda offer: [offer[0].endswith(end) for end in reversed(LAST)]):
        if form := await find_offer(visitor, offers[url, label], url, label):
            answer = await visitor.submit(form, label, **store.complete(form))
            done.add(form.route)
            if answer.status != (401 if url.endswith("logout") else 200):
                faults[f"{label} at {url}"] = answer.text
    assert not faults, "\n".join(f"{what}: {text}" for what, text in faults.items())
    if role == "owner":
        assert {path_of(page) for page in PAGES if page.method == "POST" and page not in done} == NOT_OFFERED


async def find_offer(visitor, pages, url, label):
    """Return a form from the first page that still has it. An earlier action may have withdrawn the offer."""
    for page in pages:
        for form in (await visitor.open(page)).forms:
            if form.url == url and label in form.buttons:
                return form
    return None


@pytest.mark.parametrize("role", ["viewer", "owner"])
async def test_every_live_page_is_updated_as_a_whole(store, role):
    visitor = await store.log_in(role)
    for page in PAGES:
        for address in store.addresses(page)[:1] if page.is_live else ():
            if (whole := await visitor.open(address)).status == 200:
                view = html.unescape(re.search(r'data-live="([^"]*)"', whole.response.text)[1])
                update = (await visitor.open(urljoin(whole.url, view) + "&once=1")).response.text
                assert list_parts(update) == list_parts(whole.response.text.partition('<div id="live"')[2]), address


def list_parts(text):
    return re.findall(r"<(h[123]|form|section|table|details)\b", text.partition("</main>")[0])
