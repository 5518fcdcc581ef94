"""Paused functions, and the due jobs that they hold."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from blixard.core.storage.database import Params, Row
from blixard.core.storage.repositories.rows import as_int, as_optional_int, as_text, encode, first_column
from blixard.core.storage.statements import Repository
from blixard.domain.rules.limits import MAX_FUNCTIONS_PER_PAUSE, MAX_SEARCHED_NAMES


class StoredPause(msgspec.Struct, frozen=True):
    """A row of ``function_pauses``. ``paused_at`` is None while the jobs of a resumed function are being released."""

    id: int
    namespace: str
    name: str
    paused_at: int | None
    scan_at: int | None
    scan_seq: int | None


class ScannedJob(msgspec.Struct, frozen=True):
    """A pending job, and whether the pause must hold it."""

    created_at: int
    seq: int
    must_hold: bool


def _pause_from_row(row: Row) -> StoredPause:
    return StoredPause(as_int(row[0]), as_text(row[1]), as_text(row[2]), *map(as_optional_int, row[3:]))


class FunctionPauseRepository(Repository):
    async def is_known(self, namespace: str, name: str) -> bool:
        """Return whether a recent or planned job, a deployed function or a pause has this name."""
        rows = await self._database.read(self._sql["is_known_function"], {"namespace": namespace, "name": name})
        return bool(rows[0][0])

    async def pause(self, namespace: str, name: str, now: int, most: int) -> StoredPause | None:
        """Store a pause, or return None if ``most`` other functions are paused. A repetition changes nothing."""
        key: Params = {"namespace": namespace, "name": name}
        found = await self._database.read(
            self._sql["list_functions_of_name"], {**key, "limit": MAX_FUNCTIONS_PER_PAUSE}
        )
        params: Params = {**key, "now": now, "most": most, "functions": encode(first_column(found))}
        rows = await self._database.write(self._sql["pause_function"], params)
        return _pause_from_row(rows[0]) if rows else None

    async def resume(self, namespace: str, name: str) -> StoredPause | None:
        """End a pause without releasing its jobs yet. Return None if there is none."""
        rows = await self._database.write(self._sql["resume_function"], {"namespace": namespace, "name": name})
        return _pause_from_row(rows[0]) if rows else None

    async def get_pause_times(self, namespace: str) -> dict[str, int]:
        """Return when the paused functions were paused, sorted by name."""
        rows = await self._database.read(self._sql["list_paused_functions"], {"namespace": namespace})
        return {as_text(row[0]): as_int(row[1]) for row in rows}

    async def list_other_names(self, namespace: str) -> dict[str, dict[str, bool]]:
        """Return, for each paused name, the other names of its function and whether the pause holds their jobs."""
        params: Params = {"namespace": namespace, "names": MAX_SEARCHED_NAMES}
        names: dict[str, dict[str, bool]] = {}
        for paused, other, is_held in await self._database.read(self._sql["list_other_names"], params):
            names.setdefault(as_text(paused), {})[as_text(other)] = bool(is_held)
        return names

    async def find_for_jobs(self, namespace: str, ids: Sequence[str]) -> list[tuple[str, str, int]]:
        """Return the pauses that apply to the jobs: ``queue`` or ``function``, its name, and when it was paused."""
        rows = await self._database.read(self._sql["find_pauses_of_jobs"], {"namespace": namespace, "ids": encode(ids)})
        return [(as_text(row[0]), as_text(row[1]), as_int(row[2])) for row in rows]

    async def list_unsettled(self) -> list[StoredPause]:
        """Return the pauses of all namespaces that still have jobs to hold or release."""
        return [_pause_from_row(row) for row in await self._database.read(self._sql["list_unsettled_pauses"])]

    async def scan(self, pause: StoredPause, limit: int) -> list[ScannedJob]:
        """Return the namespace's next pending jobs after the pause's cursor."""
        params: Params = {
            "namespace": pause.namespace,
            "id": pause.id,
            "at": pause.scan_at,
            "seq": pause.scan_seq,
            "limit": limit,
        }
        rows = await self._database.read(self._sql["scan_pending_jobs"], params)
        return [ScannedJob(as_int(row[0]), as_int(row[1]), bool(row[2])) for row in rows]

    async def hold(self, seqs: Sequence[int]) -> None:
        """Hold those of the jobs that are due and whose function is paused."""
        await self._database.write(self._sql["hold_jobs"], {"seqs": encode(seqs)})

    async def advance(self, pause: StoredPause, last: ScannedJob | None) -> StoredPause | None:
        """Move the cursor to ``last``, or end the scan. Return None if another caller has changed the pause."""
        params: Params = {
            "id": pause.id,
            "paused_at": pause.paused_at,
            "old_seq": pause.scan_seq,
            "at": None if last is None else last.created_at,
            "seq": None if last is None else last.seq,
        }
        rows = await self._database.write(self._sql["advance_pause_scan"], params)
        return _pause_from_row(rows[0]) if rows else None

    async def release(self, pause: StoredPause, now: int, limit: int) -> int:
        """Release up to ``limit`` jobs of a resumed function, and return how many. The last call deletes the pause."""
        writes = [
            (self._sql["release_held_jobs"], {"id": pause.id, "now": now, "limit": limit}),
            (self._sql["delete_ended_pause"], {"id": pause.id}),
        ]
        return (await self._database.transaction(writes))[0]
