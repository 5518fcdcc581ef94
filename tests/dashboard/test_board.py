"""What changes on pages is made once for all who look, and sent only when it differs."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from unittest import mock

import pytest

from blixard.domain.event import EventType, SandboxEvent
from blixard.errors import NotFound
from blixard.server.dashboard import live_views, templates
from blixard.server.dashboard.live_views import (
    CPU_FRACTION,
    MAX_INTERVAL_SECONDS,
    SECONDS,
    LiveViews,
    View,
    ViewSource,
    render_delay,
)
from tests.conformance.services.worker import submit
from tests.unit.server.api.harness import Api
from tests.waiting import PATIENCE, until_async


async def next_text(view: View, version: int) -> tuple[bytes, int]:
    assert await view.wait_for_update(version, PATIENCE)
    return view.text, view.version


async def test_a_view_is_made_once_for_all_who_watch_it(api: Api) -> None:
    board, made = LiveViews(api.plane.changes, api.plane.events), asyncio.Event()

    async def make() -> bytes:
        made.set()
        return b"same"

    async with (
        board.watch("x", ViewSource(make, "default", seconds=0.01)) as first,
        board.watch("x", ViewSource(make, "default", seconds=0.01)) as second,
    ):
        assert first is second
        assert await next_text(first, 0) == (b"same", 1)
        made.clear()
        await api.submit()
        await asyncio.wait_for(made.wait(), PATIENCE)
        assert not await second.wait_for_update(1, 0.05), "the same bytes are no news"
        assert board.watched == 1
    assert board.watched == 0


async def test_a_change_is_sent_and_a_view_that_ends_says_why(api: Api) -> None:
    board, texts = LiveViews(api.plane.changes, api.plane.events), iter([b"one", b"two"])

    async def make() -> bytes:
        try:
            return next(texts)
        except StopIteration:
            raise NotFound("it is gone") from None

    async with board.watch("x", ViewSource(make, "default", seconds=0.01)) as view:
        assert (await next_text(view, 0))[1] >= 1
        await api.submit()
        with pytest.raises(NotFound):  # noqa: PT012 - each text is waited for
            while True:
                await api.submit()
                await view.wait_for_update(view.version, PATIENCE)


@pytest.mark.parametrize("subject", ["job", "namespace"])
async def test_over_the_budget_only_its_subject_renders_a_view(api, monkeypatch, subject):
    monkeypatch.setattr(live_views, "time", mock.Mock(thread_time=iter(range(100)).__next__, monotonic=lambda: 0))
    monkeypatch.setattr(live_views, "MAX_INTERVAL_SECONDS", 0.001)
    plane = api.plane
    events = mock.Mock(wraps=plane.events)
    render = mock.AsyncMock(return_value=b"")
    (job,) = await submit(plane)
    source = ViewSource(render, "default", job, 0) if subject == "job" else ViewSource(render, "team", None, 0)
    async with LiveViews(plane.changes, events).watch("x", source) as view:
        await next_text(view, 0)
        await submit(plane)
        events.reset_mock()
        await until_async(lambda: events.may_have_events.call_count > 2)
        assert render.call_count == 1
        await plane.commands.cancel_job("default", job)
        await plane.events.add([SandboxEvent(namespace="team", id="box", name=None, type=EventType.PAUSED, at=1)])
        await until_async(lambda: render.call_count == 2)


def test_views_are_made_less_often_when_they_would_take_too_much() -> None:
    assert render_delay(0.005, 1, SECONDS) == SECONDS
    assert render_delay(0.005, 10, SECONDS) == pytest.approx(10 * 0.005 / CPU_FRACTION)
    assert render_delay(0.005, 1_000, SECONDS) == MAX_INTERVAL_SECONDS


def test_no_template_writes_anything_unescaped_or_has_a_script_of_its_own() -> None:
    for path in Path(templates.FOLDER).rglob("*.html"):
        text = path.read_text()
        assert not re.search(r"\|\s*safe\b|autoescape|Markup", text), path.name
        assert not re.search(r"<script(?! defer src=)|\son\w+=|\sstyle=|<style|hx-on|javascript:", text), path.name
