"""Prepare a restored or copied database, whose original may have gone on, and count what may repeat.

The database may be of any release.
"""

from __future__ import annotations

import random
import time
from pathlib import Path

import apsw
import msgspec

from blixard.core.storage.recovery.origin import put_fact
from blixard.core.storage.repositories.maintenance.store_facts import HOLD
from blixard.core.storage.sqlite.copy_check import DATABASE_FILE
from blixard.core.storage.sqlite.migrator import load_migrations, migrate
from blixard.domain.identifiers.ids import LOCAL_SESSION, RUNS_NAMESPACE
from blixard.domain.rules.event_range import choose_gap_end

_FACTS_MIGRATION = 85
"""The releases that have this migration respect a hold, and can cross a gap in the event numbers."""
_ADD_GAP = """
INSERT INTO events (seq, namespace, job, type, attempt, at) VALUES (:end, '(restore)', 0, 'restored', :start, :at)
"""
_END_SESSIONS = f"""
UPDATE sessions SET state = 'dead', ended_at = :now WHERE state IN ('online', 'draining') AND id <> '{LOCAL_SESSION}'
"""
_AT_MOST_ONCE = "spec_id IN (SELECT id FROM specs WHERE body ->> '$.at_most_once')"
_ASSUME_STARTED = f"""
UPDATE jobs SET state = 'in_progress', started_at = updated_at WHERE state = 'claimed' AND {_AT_MOST_ONCE}
"""
"""A worker was about to start these jobs, so they must fail with their session instead of running again."""
_UNFINISHED = f"state NOT IN ('completed', 'failed', 'cancelled') AND namespace <> '{RUNS_NAMESPACE}'"
_ACTIVE = {"jobs": _UNFINISHED, "schedules": "next_at IS NOT NULL", "webhooks": "state = 'active'"}
"""The rows that act by themselves, and may already have done so in the original."""
_END_LOGINS = "DELETE FROM tokens WHERE namespace = ''"
"""A login may have ended since, and no command lists or revokes one. Only logins have no namespace."""
_VALID_TOKENS = """
SELECT namespace, id, name FROM tokens WHERE revoked_at IS NULL AND coalesce(expires_at > :now, true) ORDER BY 1, 3
"""
_ON_WORKER = f"holder NOT IN ('', '{LOCAL_SESSION}') AND body ->> '$.checkpoint' IS NOT NULL"


class JobRef(msgspec.Struct, frozen=True):
    namespace: str
    id: str


class TokenRef(msgspec.Struct, frozen=True):
    namespace: str
    id: str
    name: str


class Repeats(msgspec.Struct, frozen=True, kw_only=True):
    """What takes effect again in a restored store, in all namespaces, and whether the store is ``paused``."""

    unfinished_jobs: int
    at_most_once_jobs: int
    at_most_once: list[JobRef]
    schedules: int
    webhooks: int
    valid_tokens: int
    tokens: list[TokenRef]
    pinned_sandboxes: int
    paused: bool


def prepare_copy(connection: apsw.Connection, *, always_pauses: bool = False) -> None:
    """Pause the store if it has work that could repeat, pin sandboxes, end logins, and disown its later history."""
    if always_pauses or any(_count(connection, table, condition) for table, condition in _ACTIVE.items()):
        if not _knows_holds(connection):  # Its own release would ignore the hold, but refuses a newer schema.
            migrations = load_migrations(Path(__file__).parents[1] / "migrations")
            migrate(connection, migrations, applied_at=time.time_ns() // 1_000)
        put_fact(connection, HOLD, True)
    pin_sandboxes(connection)
    connection.execute(_END_LOGINS)
    disown_later_history(connection)
    connection.execute("DELETE FROM store_facts WHERE name = ?", (DATABASE_FILE,))  # Opening must not repeat this.


def pin_sandboxes(connection: apsw.Connection) -> None:
    """Mark each working copy as newer than its checkpoint, so that the sandbox needs its worker until its release."""
    if connection.table_exists("main", "sandboxes"):
        connection.execute(f"UPDATE sandboxes SET body = json_set(body, '$.is_dirty', json('true')) WHERE {_ON_WORKER}")


def disown_later_history(connection: apsw.Connection) -> None:
    """End all worker sessions, and leave a gap for the event numbers that readers may have seen since."""
    now = time.time_ns() // 1_000
    with connection:
        connection.execute(_ASSUME_STARTED)
        connection.execute(_END_SESSIONS, {"now": now})
        newest = int(str(connection.execute("SELECT coalesce(max(seq), 0) FROM events").get))
        end = choose_gap_end(newest, now, random.SystemRandom().random())
        gap = {"start": newest, "end": end, "at": now}
        if _knows_holds(connection):
            connection.execute(_ADD_GAP, gap)
        else:  # This may be a rollback, and earlier releases cannot cross a gap. The migration adds it.
            put_fact(connection, "event_gap", gap)


def count_repeats(connection: apsw.Connection) -> Repeats:
    now = time.time_ns() // 1_000
    once = connection.execute(f"SELECT namespace, id FROM jobs WHERE {_UNFINISHED} AND {_AT_MOST_ONCE}").fetchall()
    tokens = connection.execute(_VALID_TOKENS, {"now": now}).fetchall()
    return Repeats(
        unfinished_jobs=_count(connection, "jobs", _UNFINISHED),
        at_most_once_jobs=len(once),
        at_most_once=[JobRef(str(namespace), str(job)) for namespace, job in once],
        schedules=_count(connection, "schedules", _ACTIVE["schedules"]),
        webhooks=_count(connection, "webhooks", _ACTIVE["webhooks"]),
        valid_tokens=len(tokens),
        tokens=[TokenRef(*map(str, row)) for row in tokens],
        pinned_sandboxes=_count(connection, "sandboxes", _ON_WORKER),
        paused=bool(_count(connection, "store_facts", f"name = '{HOLD}'")),
    )


def _knows_holds(connection: apsw.Connection) -> bool:
    return bool(_count(connection, "schema_migrations", f"number = {_FACTS_MIGRATION}"))


def _count(connection: apsw.Connection, table: str, condition: str) -> int:
    if not connection.table_exists("main", table):
        return 0
    return int(str(connection.execute(f"SELECT count(*) FROM {table} WHERE {condition}").get))
