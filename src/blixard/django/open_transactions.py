"""Rolls back a transaction that a job leaves open. The next job would join it, and complete without a commit."""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import Iterator
from typing import Any  # Each driver has its own connection.

from django import db

from blixard.errors import UnsafeRun
from blixard.job.hooks import IS_EXITING
from blixard.job.interruptions import RUNNING, get_interruption

_POSTGRESQL_IN_TRANSACTION = (2, 3)
"""libpq's statuses of an idle connection in a valid and in a failed transaction."""
_MYSQL_IN_TRANSACTION = 1568


@contextlib.contextmanager
def refuse_open_transactions() -> Iterator[None]:
    """On a worker, roll back what the block opens in this thread and does not end, and raise ``UnsafeRun``."""
    if RUNNING.get() is None:  # An inline job shares the connection of its test.
        yield
        return
    surrounding = _list_uncommitting()
    try:
        yield
    finally:
        # A suspended workflow exits inside its blocks, and its replay enters them again.
        left = [] if IS_EXITING.get() else [each for each in _list_uncommitting() if each not in surrounding]
        rolled_back = _close(left)
        if rolled_back and get_interruption() is None:  # A timeout or a cancellation remains the job's outcome.
            raise _make_error(rolled_back[0], sys.exception())


def roll_back_shared_transactions() -> None:
    """Roll back what is open in the thread that coroutines share. Their jobs have ended, so none can be failed."""
    for alias in _close(_list_uncommitting()):
        logger = logging.getLogger(__name__)  # Created late, because ``dictConfig`` disables existing loggers.
        logger.error("a coroutine left a transaction open on the database %r, which was rolled back", alias)


def _close(connections: list[Any]) -> list[str]:
    """Close the connections, and return the aliases of those that were in a transaction."""
    rolled_back = [each.alias for each in connections if _is_in_transaction(each)]
    for connection in connections:
        connection.in_atomic_block = connection.closed_in_transaction = False  # Or Django would never reconnect.
        with contextlib.suppress(db.Error):
            connection.close()
    return rolled_back


def _make_error(alias: str, cause: BaseException | None) -> UnsafeRun:
    ending = f"raised {type(cause).__qualname__} and " if isinstance(cause, Exception) else ""
    return UnsafeRun(
        f"the job {ending}left a transaction open on the database {alias!r}, which was rolled back",
        hint="use `with transaction.atomic():`, which commits or rolls back however the block ends",
    )


def _list_uncommitting() -> list[Any]:
    """Return this thread's own connections that would not commit their next statement, contrary to their settings."""
    return [
        each
        for each in db.connections.all(initialized_only=True)
        if each.settings_dict["AUTOCOMMIT"]
        and not each.allow_thread_sharing
        and ((each.connection is not None and not each.autocommit) or _is_in_transaction(each))
    ]


def _is_in_transaction(connection: Any) -> bool:
    """Ask the driver too, because Django does not notice a raw ``BEGIN``."""
    native = connection.connection
    if connection.in_atomic_block or native is None:
        return bool(connection.in_atomic_block)
    with contextlib.suppress(connection.Database.Error):  # A broken connection has no transaction.
        if connection.vendor == "postgresql":
            return native.info.transaction_status in _POSTGRESQL_IN_TRANSACTION
        if connection.vendor == "mysql":
            return _is_mysql_in_transaction(native)
        if connection.vendor == "sqlite":
            return bool(native.in_transaction)
    return False


def _is_mysql_in_transaction(native: Any) -> bool:
    """Its driver does not report the state, so try a statement that is an error inside a transaction."""
    with native.cursor() as cursor:
        try:
            cursor.execute("SET TRANSACTION READ WRITE")
        except native.Error as error:
            return bool(error.args[0] == _MYSQL_IN_TRANSACTION)
        cursor.execute("ROLLBACK")  # It resets what that statement has set for the next transaction.
    return False
