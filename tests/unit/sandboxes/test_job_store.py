"""What the host of the boxes tells the store of jobs."""

from __future__ import annotations

from blixard.sandboxes.fleet.store import MAX_UNSTORED, RemoteStore


class Plane:
    """A store to which more is told while it writes."""

    def __init__(self, more: list[int]) -> None:
        self.stored: list[int] = []
        self.tell = print
        self._more = more

    async def add(self, events: list[int]) -> None:
        while self._more:
            self.tell(self._more.pop(0))
        self.stored += events


async def test_events_that_come_while_as_many_as_may_wait_are_stored_are_not_lost() -> None:
    plane = Plane([*range(MAX_UNSTORED, MAX_UNSTORED + 5)])
    job_store = RemoteStore()
    job_store.put_events = plane.add
    plane.tell = job_store.add_event
    for event in range(MAX_UNSTORED):
        job_store.add_event(event)
    for _ in range(2):
        await job_store.flush_events()
    assert plane.stored == [*range(MAX_UNSTORED + 5)]
