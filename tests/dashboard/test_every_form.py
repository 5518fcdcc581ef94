"""Every action of the route table takes effect once, and every edit form changes nothing unless it is edited."""

import asyncio
import re

import pytest

from blixard.server.api.operation import Endpoint
from blixard.server.dashboard.routing import PAGES
from tests.dashboard.full_store import LAST, NOT_OFFERED, open_all, open_full_store, path_of

SECRET = re.compile(r'class="secret"[^>]*>([^<]+)')
NOT_REPEATED = {"logout"}  # The first request ends the session.


@pytest.fixture
async def store(tmp_path):
    async with open_full_store(tmp_path) as opened:
        yield opened


@pytest.fixture
def changes(store, monkeypatch):
    """The names of the API's operations that pages call to change something."""
    names, call = [], Endpoint.call

    async def record(endpoint, request):
        if endpoint.route.method != "GET" and not getattr(request.body, "dry_run", False):
            names.append(endpoint.route.name)
        return await call(endpoint, request)

    monkeypatch.setattr(Endpoint, "call", record)
    return names


async def list_forms(store, visitor):
    return [form for page in await open_all(store, visitor) for form in page.forms if form.method == "POST"]


async def test_every_action_sent_twice_takes_effect_once(store, changes):
    visitor = await store.log_in("owner")
    forms = await list_forms(store, visitor)
    keys = [form.fields["_key"][0] for form in forms]
    assert len(set(keys)) == len(keys)
    done = set(NOT_REPEATED)
    for form in sorted(forms, key=lambda form: [form.url.endswith(end) for end in reversed(LAST)]):
        if path_of(form.route) in done:
            continue
        fields = store.complete(form)
        first = await visitor.submit(form, **fields)
        if first.status != 200:  # An earlier action has withdrawn this offer.
            continue
        done.add(path_of(form.route))
        changes.clear()
        for again in await asyncio.gather(visitor.submit(form, **fields), visitor.submit(form, **fields)):
            assert again.status == 200, again.text
            if secret := SECRET.search(first.response.text):
                assert secret[1] not in again.response.text
            else:
                assert again.url == first.url
        other = await visitor.submit(form, **fields, other="value")
        assert (other.status, "already sent with other values" in other.text) == (409, True), form.url
        assert form.fields["_key"][0] not in other.response.text
        assert changes == [], form.url
    assert {path_of(page) for page in PAGES if page.method == "POST"} - done == NOT_OFFERED


async def test_every_edit_form_saved_unchanged_changes_nothing(store, changes):
    visitor = await store.log_in("owner")
    prefilled = [
        form
        for form in await list_forms(store, visitor)
        if "version" in form.fields or re.search(r"/(change|limit)$", form.url)
    ]
    edited = set()
    for form in prefilled:
        if "name" in form.required:  # It creates something.
            continue
        changes.clear()
        answer = await visitor.submit(form)
        assert answer.status == 200, answer.text
        edited.add(path_of(form.route))
        if path_of(form.route) == "jobs/{job_id}/change":
            original, copy = [await describe_job(store, url) for url in (form.url.removesuffix("/change"), answer.url)]
            assert copy == original
        else:
            assert (changes, "Nothing was changed." in answer.text) == ([], True), form.url
    assert edited == {"jobs/{job_id}/change", "schedules/{schedule}/change", "queues/{queue}/limit", "limits"}


async def test_every_form_that_shows_stored_values_has_a_version(store):
    """Otherwise, it would send them back as if they were edited."""
    pages = await open_all(store, await store.log_in("owner"))
    for page in pages:
        for form in re.findall(r'<form[^>]* method="post".*?</form>', page.response.text, re.DOTALL):
            shown = re.findall(
                r'<input(?![^>]*type="(?:hidden|radio|checkbox)")[^>]* value="([^"]+)"|<textarea[^>]*>([^<]+)', form
            )
            assert {"".join(each) for each in shown} <= {"UTC"} or 'name="version"' in form, form


async def describe_job(store, url):
    job = await store.ask("GET", f"/jobs/{url.rpartition('/')[2]}")
    return {name: job.get(name) for name in ("spec", "arguments", "priority", "headers", "sequence")}
