"""The project's databases: their outbox rows, and the health of their connections."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async
from django import db
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured

from blixard.sdk.app import App
from blixard.sdk.installed import outbox

if TYPE_CHECKING:
    from django.db.models import QuerySet

    from blixard.django.models import OutboxRow

NOT_INSTALLED = 'Add "blixard.django" to INSTALLED_APPS, and run `manage.py migrate`.'
_backlogs = defaultdict[str, outbox.BacklogWarning](outbox.BacklogWarning)
_coroutines: set[object] = set()


def get_rows(database: str) -> QuerySet[OutboxRow]:
    """Return the outbox. The database is explicit, because a router might select a replica."""
    if not apps.is_installed("blixard.django"):
        raise ImproperlyConfigured(NOT_INSTALLED)
    from blixard.django.models import OutboxRow  # Tasks may be declared before models can be imported.

    return OutboxRow.objects.using(database).order_by("id")


def add_row(database: str, job_id: str, request: str) -> OutboxRow:
    rows = get_rows(database)
    row = rows.create(id=job_id, request=request)
    _backlogs[database].count_row(lambda count: rows[count:].exists())
    return row


class Outbox:
    """Implements ``OutboxTable``."""

    def __init__(self, app: App, database: str) -> None:
        self._app, self._rows = app, get_rows(database)

    async def relay(self) -> None:
        # This gives the relay its own thread and connection, which no job can block.
        async with ThreadSensitiveContext():
            await outbox.relay(self._app, self)

    async def read(self, limit: int) -> Sequence[outbox.Row]:
        try:
            return [row async for row in self._rows.filter(error=None).values_list("id", "request")[:limit]]
        except db.Error as error:
            if outbox.TABLE in str(error):
                error.add_note("hint: run `manage.py migrate`")
            await sync_to_async(db.connections.close_all)()
            raise

    async def delete(self, ids: Sequence[str]) -> None:
        await self._rows.filter(id__in=ids).adelete()

    async def set_error(self, job_id: str, error: str) -> None:
        await self._rows.filter(id=job_id).aupdate(error=error)


@contextmanager
def healthy_connections() -> Iterator[None]:
    """Discard broken connections before a job, and expired ones after it."""
    if asyncio._get_running_loop() is not None:  # noqa: SLF001 -- exported, and does not raise
        # Django runs the queries of all coroutines in this thread, in order. Other jobs may be using its connections.
        SyncToAsync.single_thread_executor.submit(_discard_broken_connections)
        _coroutines.add(job := object())
        try:
            yield
        finally:
            _coroutines.remove(job)
            if not _coroutines:
                SyncToAsync.single_thread_executor.submit(db.close_old_connections)
        return
    _discard_broken_connections()
    try:
        yield
    finally:
        db.close_old_connections()


def _discard_broken_connections() -> None:
    """Ping each connection. ``close_old_connections`` notices a database restart only after a query has failed."""
    for connection in db.connections.all(initialized_only=True):
        connection.queries_log.clear()
        if connection.connection is not None and not connection.is_usable():
            connection.close()
