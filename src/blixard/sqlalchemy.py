"""Enqueues the jobs of an installed app in an SQLAlchemy transaction."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Protocol, TypeVar  # Return types vary.

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects.mysql import LONGTEXT

from blixard.errors import InvalidRequest
from blixard.sdk.app import App
from blixard.sdk.installed import outbox
from blixard.sdk.workflow import PlannedCall

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine  # It requires greenlet.

__all__ = ["Outbox"]
R = TypeVar("R")


class _Base(Protocol):
    @property
    def metadata(self) -> sa.MetaData: ...


class _Session(Protocol):
    def add(self, instance: object, /) -> None: ...


class Outbox:
    """Declares the outbox table in ``base.metadata``, and makes the app's workers relay its rows through ``engine``.

    Create it in the module that the workers import, and create the table like your others.
    """

    def __init__(self, app: App, base: _Base, engine: sa.Engine | AsyncEngine, *, table: str = outbox.TABLE) -> None:
        if app.installation is None:
            raise InvalidRequest("only an installed app has an outbox", field="app", hint="add installed=True")
        self.table = sa.Table(
            table,
            base.metadata,
            sa.Column("id", sa.String(64), primary_key=True),
            sa.Column("request", sa.Text().with_variant(LONGTEXT(), "mysql", "mariadb"), nullable=False),
            sa.Column("error", sa.Text),
            sa.Column("created_at", sa.DateTime(timezone=True), nullable=False),
        )
        """The table. To retry a rejected row, set its ``error`` to NULL."""
        # A subclass of the base would inherit the application's columns and constructor.
        self._model = type("OutboxRow", (), {})
        orm.registry().map_imperatively(self._model, self.table)
        sa.event.listen(self._model, "after_insert", self._count_row)
        self._app, self._rows, self._backlog = app, _Rows(self.table, engine), outbox.BacklogWarning()
        app.installation.services.append(self._relay)

    def add(self, session: _Session, call: PlannedCall[Any]) -> str:
        """Add ``function.call(...)`` to a ``Session`` or ``AsyncSession`` without any I/O, and return the job's id.

        The job is submitted shortly after the session commits, and never if it rolls back. Raises ``InvalidRequest``.
        """
        job_id, request = outbox.make_call_row(self._app, call)
        session.add(self._model(id=job_id, request=request, created_at=dt.datetime.now(dt.UTC)))
        return job_id

    def flush(self) -> None:
        """Submit the committed rows now, for example in a test that has no worker."""
        asyncio.run(self.flush_async())

    async def flush_async(self) -> None:
        """Asynchronous version of ``flush``."""
        await outbox.flush(self._app, self._rows)

    def _count_row(self, _mapper: object, connection: sa.Connection, _row: object) -> None:
        ids = self.table.c.id
        self._backlog.count_row(lambda n: bool(connection.scalar(sa.select(ids).order_by(ids).offset(n).limit(1))))

    async def _relay(self) -> None:
        await outbox.relay(self._app, self._rows)


class _Rows:
    """Implements ``OutboxTable`` for both types of engine."""

    def __init__(self, table: sa.Table, engine: sa.Engine | AsyncEngine) -> None:
        self._table, self._engine = table, engine
        self._thread = ThreadPoolExecutor(1, "blixard outbox")  # Jobs may occupy the loop's default executor.

    async def read(self, limit: int) -> Sequence[outbox.Row]:
        columns = self._table.c
        query = sa.select(columns.id, columns.request).where(columns.error.is_(None)).order_by(columns.id).limit(limit)
        return await self._run(lambda connection: [(row.id, row.request) for row in connection.execute(query)])

    async def delete(self, ids: Sequence[str]) -> None:
        statement = self._table.delete().where(self._table.c.id.in_(ids))
        await self._run(lambda connection: connection.execute(statement))

    async def set_error(self, job_id: str, error: str) -> None:
        statement = self._table.update().where(self._table.c.id == job_id).values(error=error)
        await self._run(lambda connection: connection.execute(statement))

    async def _run(self, work: Callable[[sa.Connection], R]) -> R:
        if isinstance(self._engine, sa.Engine):
            return await asyncio.wrap_future(self._thread.submit(_run_in_transaction, self._engine, work))
        async with self._engine.begin() as connection:
            return await connection.run_sync(work)


def _run_in_transaction(engine: sa.Engine, work: Callable[[sa.Connection], R]) -> R:
    with engine.begin() as connection:
        return work(connection)
