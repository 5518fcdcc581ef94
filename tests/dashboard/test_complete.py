"""Exports, filters and counts cover everything that matches, or say that they do not."""

import codecs
import csv
import hashlib
import io
import json
import re

import pytest

from blixard.server.dashboard.pages import events, jobs_export
from tests.dashboard.full_store import COMMAND, FUNCTION, open_full_store
from tests.dashboard.visitor import Visitor


@pytest.fixture
async def store(tmp_path):
    async with open_full_store(tmp_path) as opened:
        yield opened


async def submit_blob(store, content):
    digest = hashlib.sha256(content).hexdigest()
    await store.ask("PUT", f"/blobs/{digest}", content=content, headers={"Content-Type": "application/octet-stream"})
    await store.submit("long", FUNCTION, job={"arguments_blob": digest})
    return digest


async def test_exports_have_whole_arguments_and_separate_tags(store):
    inline, large, argv = [["é" * 5_000, 2**70], {}], [["x" * 100_000], {}], ["echo", "y" * 400]
    digest = await submit_blob(store, b'"], "injected')
    await submit_blob(store, json.dumps(large, indent=1).encode())
    await store.submit("long", COMMAND | {"argv": argv}, job={"arguments": ["z"]})
    await store.submit("long", FUNCTION, job={"arguments": inline}, tags=["a b", "c"])
    viewer = await store.log_in("viewer")

    jobs = (await viewer.open("jobs/all/export?filter=long&as=json")).response.json()
    assert [job["arguments"] for job in jobs] == [inline, ["z"], large, None]
    assert (jobs[1]["payload"]["argv"], jobs[3]["arguments_blob"]) == (argv, digest)

    content = (await viewer.open("jobs/all/export?filter=long&as=csv")).response.content
    assert content.startswith(codecs.BOM_UTF8)
    rows = list(csv.DictReader(io.StringIO(content.decode("utf-8-sig"), newline="")))
    assert [json.loads(row["arguments"]) for row in rows[:2]] == [inline, [*argv, "z"]]
    assert rows[2]["arguments"].endswith(jobs_export.CUT)
    assert json.loads(rows[0]["tags"]) == ["a b", "c"]


@pytest.mark.parametrize("name", ["rare", "common", ""])
async def test_paging_through_events_shows_each_match_once(api, name):
    await api.submit(3, name="rare")
    for _ in range(3):
        await api.submit(330, name="common")
        await api.submit(200, name="other")
    viewer = Visitor(api)
    await viewer.log_in((await api.token("read"))["Authorization"].split()[1])
    address, seen = f"events?name={name}", []
    while address:
        page = await viewer.open(address)
        found = re.findall(r'id="event-(\d+)"', page.response.text)
        assert found
        seen += map(int, found)
        address = next((link for link in page.links if "before=" in link), "")
    assert seen == sorted(set(seen), reverse=True)
    assert len(seen) == {"rare": 3, "common": 990, "": 1_593}[name]


async def test_a_page_of_events_says_if_its_search_is_incomplete(store, monkeypatch):
    monkeypatch.setattr(events, "MAX_READS", 1)
    monkeypatch.setattr(events, "PAGE_SIZE", 3)
    page = await (await store.log_in("viewer")).open("events?name=completed")
    assert "No match so far. Older events have not been searched yet." in page.text
    assert "No matching events" not in page.text


async def test_each_signal_of_a_wait_for_any_has_its_own_form(store):
    editor, job = await store.log_in("editor"), store.jobs["waiting"]
    forms = [form for form in (await editor.open(f"jobs/{job}")).forms if form.url.endswith("/signal")]
    assert [form.fields["name"] for form in forms] == [["approve"], ["reject"]]
    await editor.submit(forms[1])
    assert (await store.start())[1] == job
