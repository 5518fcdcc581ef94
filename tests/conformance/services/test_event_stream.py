"""The outbox read from a place on, on every store."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from blixard.core.services import event_stream
from blixard.core.services.control_plane import ControlPlane
from blixard.domain.event import EventType
from blixard.errors import EventsGone, InvalidRequest, Unavailable
from blixard.protocol.events import EventFilter, EventPage
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, completed, failed, make_spec, submit

Seen = list[tuple[str, str]]


async def read(plane: ControlPlane, after: int = 0, **where: object) -> tuple[Seen, int]:
    seen: Seen = []
    chosen = msgspec.convert(where, EventFilter)
    while True:
        page = await plane.events.get_page(NAMESPACE, chosen, after)
        seen += [(event.job_id, event.type) for event in page.events]
        after = page.position
        if not page.more:
            return seen, after


async def test_everything_is_told_in_order_and_goes_on_from_a_place(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    (one,) = await submit(plane)
    first, place = await read(plane)
    await worker.finish(await worker.claim_one())
    rest, _ = await read(plane, place)
    assert first == [(one, "submitted")]
    assert rest == [(one, "claimed"), (one, "completed")]


@pytest.mark.parametrize("outcome", [msgspec.structs.replace(completed(), output_bytes=5), failed(retryable=False)])
async def test_a_cancellation_does_not_take_its_reason_from_a_later_attempt(plane, worker, outcome):
    (job,) = await submit(plane)
    await plane.commands.cancel_job(NAMESPACE, job)
    await plane.commands.retry_job(NAMESPACE, job)
    await worker.finish(await worker.claim_one(), outcome)
    page = await plane.events.get_page(NAMESPACE, EventFilter(types=(EventType.CANCELLED,)), 0)
    assert [event.reason for event in page.events] == [None]


async def test_filters_choose_by_job_batch_name_and_type(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (one,) = await submit(plane, spec=make_spec("first"))
    (two,) = await submit(plane, spec=make_spec("second"))
    await worker.finish(await worker.claim_one())
    await plane.commands.cancel_job(NAMESPACE, two)
    assert (await read(plane, job=two))[0] == [(two, "submitted"), (two, "cancelled")]
    assert (await read(plane, name="first"))[0] == [(one, "submitted"), (one, "claimed"), (one, "completed")]
    assert (await read(plane, types=["completed", "cancelled"]))[0] == [(one, "completed"), (two, "cancelled")]
    assert (await read(plane, batch="map_x"))[0] == []
    page = await plane.events.get_page("another", EventFilter(), 0)
    assert page.events == []


async def test_pages_are_bounded_and_complete(plane: ControlPlane) -> None:
    ids = await submit(plane, 999)
    page = await plane.events.get_page(NAMESPACE, EventFilter(), 0)
    assert (len(page.events), page.more) == (event_stream.PAGE_SIZE, True)
    assert [job for job, _ in (await read(plane))[0]] == ids
    assert await plane.events.start_position(NAMESPACE, EventFilter(), None, follow=True) == page.events[0].seq + 998
    assert (await plane.events.next_page(NAMESPACE, EventFilter(types=(EventType.FAILED,)), 0, wait=0)).events == []


async def test_one_who_waits_hears_at_once(plane: ControlPlane) -> None:
    waiting = asyncio.create_task(plane.events.next_page(NAMESPACE, EventFilter(), 0, wait=60))
    await asyncio.sleep(0)
    (job,) = await submit(plane)
    assert [event.job_id for event in (await asyncio.wait_for(waiting, 20)).events] == [job]


async def test_a_place_that_is_no_longer_kept_is_told(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await submit(plane, 5)
    clock.advance(100 * 86400)
    (late,) = await submit(plane)
    await plane.maintenance.prune_now()
    with pytest.raises(EventsGone) as caught:
        await plane.events.start_position(NAMESPACE, EventFilter(), 2, follow=True)
    assert (caught.value.after, caught.value.oldest) == (2, 6)
    with pytest.raises(EventsGone):
        await plane.events.check_retained(2)
    assert await plane.events.start_position(NAMESPACE, EventFilter(), 5, follow=True) == 5
    assert (
        await plane.events.start_position(NAMESPACE, EventFilter(), 0, follow=True) == 0
    )  # from whatever is the oldest
    assert (await read(plane, await plane.events.start_position(NAMESPACE, EventFilter(), None, follow=False)))[0] == [
        (late, "submitted")
    ]


async def test_events_of_a_removed_job_still_have_its_id(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    (job,) = await submit(plane)
    await worker.finish(await worker.claim_one())
    clock.advance(8 * 86400)
    await plane.maintenance.prune_now()
    page = await plane.events.get_page(NAMESPACE, EventFilter(), 0)
    assert [(event.job_id, event.name) for event in page.events] == [(job, None)] * 3


async def test_wrong_places_and_filters_are_refused(plane: ControlPlane) -> None:
    for where, after, field in ((EventFilter(), -1, "after"), (EventFilter(job="no id"), None, "job")):
        with pytest.raises(InvalidRequest) as caught:
            await plane.events.start_position(NAMESPACE, where, after, follow=True)
        assert caught.value.field == field


async def test_followers_are_counted_and_limited(plane: ControlPlane, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_stream, "MAX_EVENT_FOLLOWERS", 1)
    with (
        plane.events.track_follower(),
        pytest.raises(Unavailable, match="MAX_EVENT_FOLLOWERS"),
        plane.events.track_follower(),
    ):
        pass
    with plane.events.track_follower():
        assert plane.events.followers == 1
    assert plane.events.followers == 0


async def test_a_long_search_tells_its_place_in_time(
    plane: ControlPlane, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Who hears nothing for long hangs up and begins again: from the same place it would never get through."""
    monkeypatch.setattr(event_stream, "PAGE_SIZE", 1)
    await submit(plane, 20)
    read_page = plane.events.get_page

    async def read_slowly(namespace: str, where: EventFilter, after: int) -> EventPage:
        clock.advance(1)
        return await read_page(namespace, where, after)

    monkeypatch.setattr(plane.events, "get_page", read_slowly)
    page = await plane.events.next_page(NAMESPACE, EventFilter(name="rare"), 0, wait=2)
    assert (page.events, page.position, page.more) == ([], 7, True)
