"""The event outbox, which can be read in order from any position."""

from __future__ import annotations

import datetime as dt
from collections.abc import Collection, Sequence
from typing import NamedTuple

import msgspec

from blixard.core.storage.database import Params, Row
from blixard.core.storage.repositories.rows import as_int, as_optional_int, as_optional_text, as_text, encode
from blixard.core.storage.statements import Repository
from blixard.domain.event import EventType, SandboxEvent
from blixard.domain.rules.event_range import EventRange
from blixard.domain.rules.namespaces import is_default
from blixard.protocol.events import StreamEvent

MAX_SCANNED_EVENTS = 20_000
"""Maximum number of positions scanned per read in the default namespace. Other namespaces use an index."""
WHOLE_NAMESPACE = ""


class OutboxPage(msgspec.Struct, frozen=True):
    """A page of a namespace's events, complete up to ``position``. ``more`` means the store has later events."""

    events: list[StreamEvent]
    position: int
    more: bool


class EventSummary(NamedTuple):
    """The types of the events up to ``position``, by namespace and subject.

    An event's subjects are its job or sandbox, batch, name and schedule, and ``WHOLE_NAMESPACE``. ``is_complete`` is
    false if events or their subjects were deleted before they could be read.
    """

    types: dict[tuple[str, str], set[str]]
    position: int
    is_complete: bool
    more: bool


def _event_from_row(row: Row) -> StreamEvent:
    return StreamEvent(
        seq=as_int(row[0]),
        job_id=as_optional_text(row[1]) or "",
        name=as_optional_text(row[2]),
        type=EventType(as_text(row[3])),
        attempt=as_int(row[4]),
        at=dt.datetime.fromtimestamp(as_int(row[5]) / 1e6, tz=dt.UTC),
        batch=as_optional_text(row[6]),
        worker=as_optional_text(row[7]),
        reason=as_optional_text(row[8]),
        schedule=as_optional_text(row[9]),
    )


class EventRepository(Repository):
    async def list_after(self, namespace: str, after: int, limit: int) -> OutboxPage:
        """Return the next events of a namespace after a position."""
        stored = await self.get_range()  # read first, so that events stored meanwhile fall into the next page
        start = max(after, stored.oldest - 1)
        last = stored.move(start, MAX_SCANNED_EVENTS) if is_default(namespace) else stored.newest
        if last <= after:
            return OutboxPage([], after, more=False)
        params: Params = {"namespace": namespace, "after": after, "last": last, "limit": limit}
        events = [_event_from_row(row) for row in await self._database.read(self._sql["list_events_behind"], params)]
        position = events[-1].seq if len(events) == limit else last
        return OutboxPage(events, position, more=position < stored.newest)

    async def position_before(self, namespace: str, last: int, limit: int) -> int:
        """Return the position from which reading up to ``last`` yields the namespace's last ``limit`` events.

        If there are fewer, return the start of the scanned range.
        """
        stored = await self.get_range()
        is_bounded = is_default(namespace) and stored.count(stored.oldest - 1, last) > MAX_SCANNED_EVENTS
        after = stored.move(last, -MAX_SCANNED_EVENTS) if is_bounded else 0
        params: Params = {"namespace": namespace, "after": after, "last": last, "limit": limit}
        count, oldest = (await self._database.read(self._sql["find_events_before"], params))[0]
        return as_int(oldest) - 1 if count == limit else after

    async def list_for_job_after(self, namespace: str, job: str, after: int, limit: int) -> list[StreamEvent]:
        """Return the next events of one job after a position."""
        params: Params = {"namespace": namespace, "job": job, "after": after, "limit": limit}
        return [
            _event_from_row(row) for row in await self._database.read(self._sql["list_events_of_job_behind"], params)
        ]

    async def summarize(self, after: int, types: Collection[EventType], limit: int) -> EventSummary:
        """Read up to ``limit`` events after a position from the local replica, and summarize those of some types."""
        params: Params = {"after": after, "types": encode(list(types)), "limit": limit}
        count, last, text = (await self._database.read(self._sql["summarize_events"], params))[0]
        position = as_optional_int(last) or after
        is_complete = position - after == count
        found: dict[tuple[str, str], set[str]] = {}
        for namespace, kind, subjects in msgspec.json.decode(as_text(text)):
            if subjects is None:
                is_complete = False
                continue
            for subject in (WHOLE_NAMESPACE, *filter(None, subjects)):
                found.setdefault((namespace, subject), set()).add(kind)
        return EventSummary(found, position, is_complete, more=count == limit)

    async def add_sandbox_events(self, events: Sequence[SandboxEvent]) -> None:
        """Store sandbox events."""
        rows = [(event.namespace, event.id, event.name, event.type, event.at, event.reason) for event in events]
        await self._database.write(self._sql["add_events_of_sandboxes"], {"events": encode(rows)})

    async def get_range(self, *, local: bool = False) -> EventRange:
        """Return the stored positions: from 1 to 0 if there are none. With ``local``, a node reads its own replica."""
        statement = self._sql["find_event_bounds"]
        first, newest, text = (await self._database.read(statement.local_read() if local else statement))[0]
        gaps = sorted(msgspec.json.decode(as_text(text), type=list[tuple[int, int]]))
        oldest = as_optional_int(first) or 1
        if gaps and gaps[0][1] == oldest:  # A reader at the start of this gap has missed nothing.
            oldest = gaps[0][0] + 1
        return EventRange(oldest, as_optional_int(newest) or 0, gaps)
