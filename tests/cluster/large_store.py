"""Make a large standalone store by copying one job with SQL. Triggers write its events, attempts and counters."""

import asyncio
from contextlib import closing

import apsw

STEP = 2_000
ARGUMENT_BYTES = 1_500
FINISH = """
UPDATE jobs SET state = 'claimed', is_ready = 0, attempt = 1, session = id, worker = 'old', claimed_at = created_at
WHERE seq > :last;
UPDATE jobs SET state = 'in_progress', started_at = created_at WHERE seq > :last;
UPDATE jobs SET state = 'completed', outcome = 'completed', finished_at = created_at + seq WHERE seq > :last
"""


async def make_store(machine, size):
    """Fill a machine's store with completed jobs until it has ``size`` bytes, and return their number."""
    await machine.call("submit", "--queue", "history", "--isolation", "minimal", "--", "true")
    return await asyncio.to_thread(_copy_job, machine.data_dir / "blixard.db", size)


def _copy_job(path, size):
    with closing(apsw.Connection(str(path))) as connection:
        connection.pragma("journal_mode", "OFF")
        connection.pragma("temp_store", "MEMORY")
        columns = [row[1] for row in connection.execute("PRAGMA table_info(jobs)") if row[1] != "seq"]
        changes = {"id": "printf('old-%09d', n)", "arguments": "json_array(:argument)"}
        insert = f"""
            WITH RECURSIVE numbers (n) AS (SELECT :last + 1 UNION ALL SELECT n + 1 FROM numbers LIMIT {STEP})
            INSERT INTO jobs ({", ".join(columns)}) SELECT {", ".join(changes.get(name, name) for name in columns)}
            FROM numbers CROSS JOIN jobs WHERE jobs.seq = 1
        """
        copies = 0
        while path.stat().st_size < size:
            with connection:
                connection.execute(f"{insert}; {FINISH}", {"last": copies + 1, "argument": "x" * ARGUMENT_BYTES})
            copies += STEP
        # A server would have counted these events as they happened.
        connection.execute("UPDATE history_place SET place = (SELECT max(seq) FROM events)")
        connection.pragma("journal_mode", "WAL")
    return copies
