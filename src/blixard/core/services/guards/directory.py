"""Guards for the files of a data directory: one stops the server, and one reports writes that were lost earlier."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from blixard.core.services.guards.alerts import GuardAlerts
from blixard.core.storage.database import Database, FileDatabase, MarkedDatabase
from blixard.core.storage.sqlite.lost_wal import LOSS, REMEDY, has_lost_writes
from blixard.errors import StoreUnavailable
from blixard.protocol.troubles import WRITES_LOST, Trouble
from blixard.system.held_files import HeldFiles

CHECK_SECONDS = 1.0


async def watch_files(database: Database, lock: HeldFiles, abort: Callable[[], None]) -> None:
    """Run until the database's files or the server's lock are deleted or replaced, then raise ``StoreUnavailable``.

    ``abort`` is called first if the database is affected, since the results of running jobs could not be stored.
    """
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        try:
            if isinstance(database, FileDatabase):
                database.check_files()
        except StoreUnavailable:
            abort()
            raise
        lock.check()
        if isinstance(database, MarkedDatabase):
            await database.mark_progress()


def report_lost_writes(database: Path | None, alerts: GuardAlerts) -> None:
    """Raise or end the alert for a WAL that was deleted after a crash."""
    if database is not None and has_lost_writes(database):
        alerts.report(Trouble(code=WRITES_LOST, text=LOSS, unblock=REMEDY))
    else:
        alerts.clear(WRITES_LOST)
