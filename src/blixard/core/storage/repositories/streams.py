"""The streams of jobs. The triggers of the view ``change_stream`` apply the changes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from blixard.core.storage.database import Params
from blixard.core.storage.repositories.rows import as_int, as_optional_text, as_text, encode
from blixard.core.storage.statements import Repository
from blixard.domain.job_io.stream import ChangeKind, StreamChange, StreamEntry
from blixard.domain.lease import AttemptRef
from blixard.domain.rules.limits import MAX_STREAM_BYTES, MAX_STREAM_VALUES

NumberedChange = tuple[AttemptRef, int | None, StreamChange]


class StreamSlice(NamedTuple):
    """``last`` is the position of the latest value or withdrawal."""

    entries: Sequence[StreamEntry] = ()
    last: int = 0
    last_withdrawal: int = 0
    must_restart: bool = False
    has_more: bool = False


class StreamRepository(Repository):
    async def change(self, session: str, changes: Iterable[NumberedChange]) -> None:
        """Apply the changes of the attempts that the session holds, up to the limits of their streams. Idempotent."""
        rows = [
            (ref, number, change.kind, change.owner, change.position, _list_items(change), change.around)
            for ref, number, change in changes
        ]
        params: Params = {
            "session": session,
            "changes": encode(rows),
            "most_values": MAX_STREAM_VALUES,
            "most_bytes": MAX_STREAM_BYTES,
        }
        await self._database.write(self._sql["change_streams"], params)

    async def check_full(self, session: str, refs: Sequence[AttemptRef]) -> dict[AttemptRef, bool]:
        """Return whether each attempt that the session holds has met a limit of its stream."""
        rows = await self._database.read(self._sql["check_streams"], {"session": session, "refs": encode(refs)})
        return {refs[as_int(index)]: bool(is_full) for index, is_full in rows}

    async def read(self, ref: AttemptRef, *, after: int, since: int, limit: int, max_bytes: int) -> StreamSlice:
        params: Params = {
            "namespace": ref.namespace,
            "id": ref.job_id,
            "after": after,
            "since": since,
            "limit": limit,
            "bytes": max_bytes,
        }
        rows = await self._database.read(self._sql["read_stream"], params)
        if not rows:
            return StreamSlice()
        _, last, last_withdrawal, must_restart, last_value = rows[0]
        entries = [
            StreamEntry(as_int(seq), as_text(value), as_optional_text(types)) for seq, value, types, _, _ in rows[1:]
        ]
        has_more = bool(entries) and entries[-1].position != last_value
        return StreamSlice(entries, as_int(last), as_int(last_withdrawal), bool(must_restart), has_more)

    async def list_last(self, namespace: str, job_id: str, *, limit: int, length: int) -> list[str]:
        params: Params = {"namespace": namespace, "id": job_id, "limit": limit, "length": length}
        rows = await self._database.read(self._sql["list_last_stream_values"], params)
        return [as_text(row[0]) for row in reversed(rows)]

    async def count_yielded(self, ref: AttemptRef) -> int:
        """Return the number of a job's values if it has a checkpoint and has only yielded, and otherwise 0."""
        params: Params = {"namespace": ref.namespace, "id": ref.job_id}
        rows = await self._database.read(self._sql["count_yielded_values"], params)
        return as_int(rows[0][0] or 0)

    async def find_advanced(self, readers: Sequence[tuple[AttemptRef, int]]) -> list[int]:
        """Return the indexes of the attempts whose stream goes beyond the position, or that are no longer running."""
        wanted = [(ref.namespace, ref.job_id, ref.attempt, position) for ref, position in readers]
        rows = await self._database.read(self._sql["find_advanced_streams"], {"readers": encode(wanted)})
        return [as_int(row[0]) for row in rows]


def _list_items(change: StreamChange) -> Sequence[object]:
    if change.kind is not ChangeKind.VALUES:
        return change.owners
    items, total = [], 0
    for each in change.values:
        size = len(each.value) + len((each.types or "").encode())
        total += size
        items.append((bytes(each.value).decode(), each.types, size, total))
    return items
