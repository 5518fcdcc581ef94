"""Enqueues the jobs of an installed app in an SQLAlchemy transaction."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import datetime as dt
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar  # Return types vary.

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects.mysql import LONGTEXT

from blixard.errors import InvalidRequest
from blixard.job.current import TEST_CONTEXT
from blixard.job.step_writes import STEP_WATCHERS, is_write_of_step, record_write
from blixard.sdk.app import App
from blixard.sdk.installed import outbox
from blixard.sdk.installed.outbox_handle import CommittedRow, register_outbox
from blixard.sdk.installed.relay_monitoring import Backlog
from blixard.sdk.workflow import PlannedCall

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine  # It requires greenlet.

__all__ = ["Outbox"]
R = TypeVar("R")
_SESSIONS: contextvars.ContextVar[tuple[weakref.ref[orm.Session], ...]] = contextvars.ContextVar(
    "blixard sessions", default=()
)
"""The sessions with a transaction in this context. Other jobs and tasks may change theirs at any time."""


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
        self._base = base
        self._engine = engine if isinstance(engine, sa.Engine) else engine.sync_engine
        app.installation.services.append(self._relay)
        register_outbox(app, self._rows.find)
        _watch_steps(self._engine)

    def add(self, session: _Session, call: PlannedCall[Any]) -> str:
        """Add ``function.call(...)`` to a ``Session`` or ``AsyncSession`` without any I/O, and return the job's id.

        The job is submitted shortly after the session commits, and never if it rolls back. Raises ``InvalidRequest``.
        """
        job_id, request = outbox.make_call_row(self._app, call)
        self._bind(session)

        def add(on_commit: outbox.OnCommit | None) -> None:
            row = self._model(id=job_id, request=request, created_at=dt.datetime.now(dt.UTC))
            session.add(row)
            if on_commit is not None and (owner := orm.object_session(row)) is not None:
                owner.info.setdefault(outbox.TABLE, []).append((row, on_commit))
                if not sa.event.contains(owner, "after_commit", _report_commit):
                    sa.event.listen(owner, "after_commit", _report_commit)

        return outbox.add_once((job_id, request), add)

    def flush(self) -> None:
        """Submit the committed rows now, for example in a test that has no worker."""
        asyncio.run(self.flush_async())

    async def flush_async(self) -> None:
        """Asynchronous version of ``flush``."""
        await outbox.flush(self._app, self._rows)

    def _bind(self, session: object) -> None:
        """If the session binds each model separately, bind the outbox like the models in its database."""
        session = session() if callable(session) else session  # a scoped session
        session = getattr(session, "sync_session", session)
        if not isinstance(session, orm.Session) or type(session).get_bind is not orm.Session.get_bind:
            return
        current = _find_bind(session, self._model)
        if current is not None and _get_address(current) == _get_address(self._engine):
            return
        mappers = getattr(getattr(self._base, "registry", self._base), "mappers", ())
        binds = list({bind for mapper in mappers if (bind := _find_bind(session, mapper)) is not None})
        matching = [bind for bind in binds if _get_address(bind) == _get_address(self._engine)]
        if matching:
            session.bind_mapper(self._model, matching[0])
        elif current is None:  # The relay may reach the same database at another address, bypassing a pooler.
            session.bind_mapper(self._model, binds[0] if len(binds) == 1 else self._engine)

    def _count_row(self, _mapper: object, connection: sa.Connection, _row: object) -> None:
        ids = self.table.c.id
        self._backlog.count_row(lambda n: bool(connection.scalar(sa.select(ids).order_by(ids).offset(n).limit(1))))

    async def _relay(self) -> None:
        await outbox.relay(self._app, self._rows)


def _report_commit(session: orm.Session) -> None:
    """Call the callbacks of the rows that have survived until the outermost commit."""
    if not session.in_nested_transaction():
        for row, on_commit in session.info.pop(outbox.TABLE, ()):
            if orm.attributes.instance_state(row).persistent:
                on_commit()


def _watch_steps(engine: sa.Engine) -> None:
    """Report the writes of steps, so that a job fails if a step returns before they are committed."""
    begun_inline: weakref.WeakSet[sa.Connection] = weakref.WeakSet()

    def on_begin(connection: sa.Connection) -> None:
        if TEST_CONTEXT.get() is not None:
            begun_inline.add(connection)

    def on_execute(connection: sa.Connection, _cursor: object, statement: str, *_: object) -> None:
        if not is_write_of_step(statement) or (transaction := connection.get_transaction()) is None:
            return
        belongs_to_test = TEST_CONTEXT.get() is not None and connection not in begun_inline
        if not belongs_to_test:
            record_write(id(connection), partial(_is_uncommitted, weakref.ref(transaction)))

    sa.event.listen(engine, "begin", on_begin)
    sa.event.listen(engine, "after_cursor_execute", on_execute)
    if not sa.event.contains(orm.Session, "transient_to_pending", _report_added):
        sa.event.listen(orm.Session, "transient_to_pending", _report_added)
        sa.event.listen(orm.Session, "after_transaction_create", _track_session)
        STEP_WATCHERS.add(_watch_objects)


def _is_uncommitted(reference: weakref.ref[sa.RootTransaction]) -> bool:
    transaction = reference()
    if transaction is None or not transaction.is_active:
        return False
    driver = transaction.connection.connection.dbapi_connection  # It may commit each statement by itself.
    if getattr(driver, "autocommit", None) is True or getattr(driver, "in_transaction", None) is False:
        return False
    return not transaction.connection._is_autocommit_isolation()  # noqa: SLF001 -- nothing public has the engine's level


def _report_added(session: orm.Session, instance: object) -> None:
    """Report a new object, which causes no statement until its session is flushed."""
    state = orm.attributes.instance_state(instance)
    record_write(id(session), lambda: state.pending)


def _track_session(session: orm.Session, transaction: orm.SessionTransaction) -> None:
    """Remember a session. Changing or deleting one of its objects begins a transaction, if it has none."""
    if transaction.parent is None:
        _SESSIONS.set(tuple(map(weakref.ref, {session, *_list_open_sessions()})))


def _list_open_sessions() -> list[orm.Session]:
    sessions = (reference() for reference in _SESSIONS.get())
    return [session for session in sessions if session is not None and session.in_transaction()]


def _watch_objects() -> Callable[[], None]:
    """Return a function that reports the stored objects that have been changed or deleted since this call."""
    earlier = _list_changes()

    def report() -> None:
        for change in _list_changes() - earlier:
            record_write(change, partial(_is_unflushed, *change))

    return report


def _list_changes() -> set[tuple[orm.InstanceState[Any], str | None]]:
    """Return each object that awaits a flush, with the name of each assigned attribute, or with None if deleted."""
    changes: set[tuple[orm.InstanceState[Any], str | None]] = set()
    for session in _list_open_sessions():
        changed = map(orm.attributes.instance_state, session.dirty)
        changes.update((state, name) for state in changed for name in state.committed_state)
        changes.update((orm.attributes.instance_state(instance), None) for instance in session.deleted)
    return changes


def _is_unflushed(state: orm.InstanceState[Any], name: str | None) -> bool:
    if state.session is None:
        return False
    return state.object in state.session.deleted if name is None else state.attrs[name].history.has_changes()


class _Rows:
    """Implements ``OutboxTable`` for both types of engine."""

    def __init__(self, table: sa.Table, engine: sa.Engine | AsyncEngine) -> None:
        self._table, self._engine = table, engine
        self.name = str(table.name)  # SQLAlchemy's subclass cannot be encoded.
        self._thread = ThreadPoolExecutor(1, "blixard outbox")  # Jobs may occupy the loop's default executor.

    def find(self, job_id: str) -> CommittedRow | None:
        """Return a committed row. The calling thread must have no event loop."""
        query = self._table.select().where(self._table.c.id == job_id)
        if isinstance(self._engine, sa.Engine):
            row = _fetch_outside_pool(self._engine, query)
        else:
            row = asyncio.run(_fetch_in_new_pool(self._engine, query))
        return None if row is None else CommittedRow(row.request, row.error, _to_aware(row.created_at))

    async def measure(self) -> Backlog:
        columns = self._table.c
        waiting_since = sa.case((columns.error.is_(None), columns.created_at))
        query = sa.select(sa.func.count(waiting_since), sa.func.count(columns.error), sa.func.min(waiting_since))
        waiting, rejected, oldest_at = await self._run(lambda connection: connection.execute(query).one())
        return Backlog(waiting, rejected, oldest_at and _to_aware(oldest_at))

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
            context = contextvars.copy_context()  # It turns tracing off.
            return await asyncio.wrap_future(self._thread.submit(context.run, _run_in_transaction, self._engine, work))
        async with self._engine.begin() as connection:
            return await connection.run_sync(_run_or_disconnect, work)


def _run_in_transaction(engine: sa.Engine, work: Callable[[sa.Connection], R]) -> R:
    with engine.begin() as connection:
        return _run_or_disconnect(connection, work)


def _run_or_disconnect(connection: sa.Connection, work: Callable[[sa.Connection], R]) -> R:
    """Discard the connection after an error. After a failover, it may be alive but read-only."""
    try:
        return work(connection)
    except sa.exc.DBAPIError:
        if not isinstance(connection.engine.pool, sa.StaticPool):  # That connection may hold a database in memory.
            connection.invalidate()
        raise


class _SharedConnection:
    """A driver's connection whose transaction belongs to the application, and must stay open."""

    def __init__(self, connection: object) -> None:
        self._connection = connection

    def __getattr__(self, name: str) -> object:
        return getattr(self._connection, name)

    def rollback(self) -> None: ...

    def close(self) -> None: ...


def _fetch_outside_pool(engine: sa.Engine, query: sa.Executable) -> Any:
    """Return a query's first row without borrowing from the engine's pool, whose connections the caller may hold."""
    pool = engine.pool
    if isinstance(pool, sa.StaticPool):  # A second connection would not see a database in memory.
        shared: Any = _SharedConnection(pool.connection.dbapi_connection)
        copy = _copy_engine(engine, sa.NullPool(lambda: shared))
    else:
        copy = _copy_engine(engine, pool.recreate())
    try:
        with copy.connect() as connection:
            return connection.execute(query).first()
    finally:
        copy.dispose()


def _copy_engine(engine: sa.Engine, pool: sa.Pool) -> sa.Engine:
    return sa.Engine(pool, engine.dialect, engine.url, execution_options=engine.get_execution_options())


async def _fetch_in_new_pool(engine: AsyncEngine, query: sa.Executable) -> Any:
    """Return a query's first row without using the engine's connections, which belong to another event loop."""
    copy = type(engine)(_copy_engine(engine.sync_engine, engine.pool.recreate()))
    try:
        async with copy.connect() as connection:
            return (await connection.execute(query)).first()
    finally:
        await copy.dispose()


def _find_bind(session: orm.Session, model: Any) -> sa.Engine | sa.Connection | None:
    with contextlib.suppress(sa.exc.UnboundExecutionError):
        return session.get_bind(model)
    return None


def _get_address(bind: sa.Engine | sa.Connection) -> tuple[object, ...]:
    url = bind.engine.url
    return url.host, url.port, url.database


def _to_aware(moment: dt.datetime) -> dt.datetime:
    """Restore the time zone, which SQLite and MySQL do not store."""
    return moment if moment.tzinfo else moment.replace(tzinfo=dt.UTC)
