"""Stores and servers that break one promise each, to see that the checker notices."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Mapping, Sequence

import msgspec

from blixard.core.storage.database import Database, Params, Row, Statement
from blixard.errors import StoreDamaged

Edit = Callable[[str], str]

_CHANCE = random.Random(0)


class DefectiveDatabase:
    """A store with one defect. It passes on what the defect leaves alone."""

    def __init__(self, inner: Database) -> None:
        self._inner = inner

    async def open(self) -> None:
        await self._inner.open()

    async def close(self) -> None:
        await self._inner.close()

    async def read(self, statement: Statement, params: Params | None = None) -> list[Row]:
        return await self._inner.read(statement, params)

    async def write(self, statement: Statement, params: Params | None = None) -> list[Row]:
        return await self._inner.write(statement, params)

    async def transaction(self, statements: Sequence[tuple[Statement, Params]]) -> list[int]:
        return await self._inner.transaction(statements)

    async def is_leader(self) -> bool:
        return await self._inner.is_leader()

    def staleness(self) -> float | None:
        return self._inner.staleness()

    def corruption(self) -> StoreDamaged | None:
        return self._inner.corruption()

    def watch(self) -> AsyncIterator[None]:
        return self._inner.watch()


class LostWrite(DefectiveDatabase):
    """Forgets one report of completions in ten after having said that it was stored."""

    async def write(self, statement: Statement, params: Params | None = None) -> list[Row]:
        if statement.name != "complete_attempts" or params is None or _CHANCE.random() > 0.1:
            return await self._inner.write(statement, params)
        reports: dict[str, list[object]] = msgspec.json.decode(str(params["reports"]))
        return [(params["namespace"], job, int(str(report[0])), 0) for job, report in reports.items()]


class StaleRead(DefectiveDatabase):
    """Answers reads of a job as it was when it was first asked for."""

    def __init__(self, inner: Database) -> None:
        super().__init__(inner)
        self._first: dict[str, list[Row]] = {}

    async def read(self, statement: Statement, params: Params | None = None) -> list[Row]:
        rows = await self._inner.read(statement, params)
        if statement.name != "find_job" or params is None or not rows:
            return rows
        return self._first.setdefault(str(params["id"]), rows)


class DoubleClaim(DefectiveDatabase):
    """Hands out once more what it handed out just before."""

    def __init__(self, inner: Database) -> None:
        super().__init__(inner)
        self._last: list[Row] = []

    async def write(self, statement: Statement, params: Params | None = None) -> list[Row]:
        rows = await self._inner.write(statement, params)
        if statement.name != "claim_jobs" or _CHANCE.random() > 0.2:
            return rows
        self._last, before = rows, self._last
        return rows + before


class OtherSql(DefectiveDatabase):
    """Runs one statement with a guard left out."""

    def __init__(self, inner: Database, edits: Mapping[str, Edit]) -> None:
        super().__init__(inner)
        self._edits = edits

    async def write(self, statement: Statement, params: Params | None = None) -> list[Row]:
        edit = self._edits.get(statement.name)
        if edit is not None:
            sql = edit(statement.sql)
            assert sql != statement.sql, f"{statement.name} has changed: the defect is not in it"
            statement = msgspec.structs.replace(statement, sql=sql)
        return await self._inner.write(statement, params)


def _cut(*texts: str) -> Edit:
    def edit(sql: str) -> str:
        for text in texts:
            assert text in sql, text
            sql = sql.replace(text, "")
        return sql

    return edit


_COMPLETION_GUARD = (
    " AND jobs.attempt = r_report ->> 0",
    "AND +jobs.session = :session AND +jobs.state IN ('claimed', 'in_progress')",
)


DEFECTS: dict[str, Callable[[Database], Database]] = {
    "": lambda inner: inner,
    "lost write": LostWrite,
    "stale read": StaleRead,
    "no completion guard": lambda inner: OtherSql(inner, {"complete_attempts": _cut(*_COMPLETION_GUARD)}),
    "double claim": DoubleClaim,
}


def plant(database: Database, defect: str) -> Database:
    """Return the store with the defect of this name; '' is none."""
    return DEFECTS[defect](database)


def _answer_early(is_active: Callable[[], bool]) -> None:
    """Acknowledge submissions before they are written; a kill in between loses them."""
    from blixard.core.storage.hiqlite.database import HiqliteDatabase

    transaction = HiqliteDatabase.transaction
    tasks = []

    async def store_later(database, statements):
        await asyncio.sleep(1.0)  # sleep: the defect itself
        await transaction(database, statements)

    async def answer(database, statements):
        if [statement.name for statement, _ in statements] != ["add_jobs"] or not is_active():
            return await transaction(database, statements)
        tasks.append(asyncio.create_task(store_later(database, statements)))
        return [len(msgspec.json.decode(str(statements[0][1]["plain"])))]

    HiqliteDatabase.transaction = answer


def _keep_number(is_active: Callable[[], bool]) -> None:
    """Start the engine under its old number after the loss of its log."""
    from blixard.core.cluster import store_preparation

    has_lost_log = store_preparation.has_lost_log
    store_preparation.has_lost_log = lambda settings: not is_active() and has_lost_log(settings)


def _never_compare(is_active: Callable[[], bool]) -> None:
    """Ignore the histories of the other nodes."""
    from blixard.core.cluster import divergence

    query_history = divergence.query_history

    async def query(*arguments, **keywords):
        return None if is_active() else await query_history(*arguments, **keywords)

    divergence.query_history = query


SERVER_DEFECTS = {"early answer": _answer_early, "keeps its number": _keep_number, "never compares": _never_compare}
"""Each changes the code in a node's process, for as long as its argument returns true."""
