"""Counts for a filter, due and scheduled jobs, and the reasons why jobs wait."""

from __future__ import annotations

import datetime as dt
import html
import re

import pytest

from blixard.core.services.jobs import backlog, listings
from blixard.core.storage.repositories import backlog as stored_backlog
from blixard.server.dashboard import waiting
from blixard.server.dashboard.filter_box import parse_filter, replace_term

UI = "http://127.0.0.1:3020/ui/"


async def submit(api, name, count, job=None, **spec):
    spec |= {"name": name, "payload": {"kind": "function", "function": f"shop:{name}"}}
    response = await api.client.post("/jobs", json={"spec": spec, "jobs": [job or {}] * count})
    return response.raise_for_status().json()["ids"]


async def read(api, page):
    response = await api.client.get(UI + page)
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", response.raise_for_status().text)).split())


async def test_tabs_count_the_filter(api, monkeypatch):
    await submit(api, "other", 9)
    ids = await submit(api, "mail", 5, {"arguments": [[4711], {}]}, share={"key": "acme"}, queue="out")
    await api.client.post(f"/jobs/{ids[0]}/cancel")
    exact = "All 5 Waiting 4 Running 0 Completed 0 Failed 0 Cancelled 1"
    for terms in ("mail", "state:cancelled name:mail", "contains:4711"):
        assert exact in await read(api, f"jobs?filter={terms}")
    assert "All 1+ Waiting Running" in await read(api, "jobs?filter=state:cancelled contains:4711")
    monkeypatch.setattr(listings, "MAX_COUNTED", 3)
    assert "All 4+ Waiting 3+ Running 0" in await read(api, "jobs?filter=state:failed name:mail")
    for counted in ("key:acme", "queue:out"):
        assert exact in await read(api, f"jobs?filter=state:failed {counted}")


@pytest.mark.parametrize(
    ("typed", "text"),
    [
        ('"order": 4711', '"order": 4711'),
        ('{"to":"a name:b"}', '{"to":"a name:b"}'),
        ("l'atelier@example.org", "l'atelier@example.org"),
        ('"order 4711"', "order 4711"),
        ("""'"order":4711'""", '"order":4711'),
    ],
)
def test_a_search_keeps_its_own_quotes(typed, text):
    terms = replace_term(f'state:waiting contains:{typed} name:"my job"', "state", "failed")
    where = parse_filter(terms, dt.datetime.now(dt.UTC))
    assert (where.contains, where.name, where.states) == (text, "my job", ("failed",))


async def test_waiting_jobs_are_grouped_by_reason(api, monkeypatch):
    monkeypatch.setattr(waiting, "MAX_EXPLAINED", 2)
    await submit(api, "ship", 40, share={"key": "big"})
    await submit(api, "ship", 7, share={"key": "small"})
    (later,) = await submit(api, "ship", 1, {"delay": 3600}, share={"key": "big"})
    await submit(api, "bill", 2, {"after": [{"job": later}]})
    await submit(api, "sync", 3, queue="crm")
    await api.client.post("/queues/crm/pause")
    text = await read(api, "")
    assert "50 due now , 1 scheduled" in text
    assert "Due now No worker is connected Queue default Keys big 40 · small 7" in text
    assert "The queue is paused Queue crm Resume queue Show the next job 3" in text
    assert "Not due yet Waiting for other jobs Queue default 2 Scheduled for later" in text


@pytest.mark.parametrize(
    ("max_held", "max_delayed", "held", "columns"),
    [(99, 99, "5", "7 4"), (3, 99, "5", "7 4"), (99, 3, "5", "7 4"), (3, 3, "3+", "5+ 3+")],
)
async def test_a_pause_counts_only_the_jobs_that_would_start(api, monkeypatch, max_held, max_delayed, held, columns):
    for name, value in {"MAX_HELD": max_held, "MIN_HELD": 1, "MAX_DELAYED": max_delayed}.items():
        monkeypatch.setattr(backlog, name, value)
    monkeypatch.setattr(stored_backlog, "FEW_UNREADY", max_held)
    ids = await submit(api, "mail", 6)
    await submit(api, "mail", 4, {"delay": 30 * 86_400})
    await submit(api, "ship", 2)
    await api.client.post("/paused-functions", json={"name": "mail"})
    await api.client.post(f"/jobs/{ids[0]}/cancel")
    assert f"scheduled {columns} 0 0" in await read(api, "queues")
    for page in ("queues", "functions", "workload?range=24h"):
        assert f" {held} due jobs would start Resume function" in await read(api, page)
    assert f"'mail' is paused Queue default See paused functions {held} " in await read(api, "")
