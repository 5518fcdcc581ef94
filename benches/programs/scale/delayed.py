"""``delayed.py DIRECTORY COUNT`` adds tomorrow's jobs to a stopped store. Without COUNT, it makes them due."""

import sys
import time

import apsw
from sample import app

import blixard
from blixard.domain.job import NewJob
from blixard.domain.payload import FunctionPayload
from blixard.domain.spec import JobSpec

KINDS = 20
COPY = """
WITH RECURSIVE rounds (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM rounds WHERE n < :rounds)
INSERT INTO jobs (
    namespace, id, spec_id, class_id, state, is_ready, priority, run_at, max_retries, max_lost, arguments,
    created_at, updated_at
)
SELECT namespace, printf('reminder_%09d_%d', n, seq), spec_id, class_id, state, is_ready, priority, run_at,
    max_retries, max_lost, printf('[["user-%d@example.org"],{}]', n), :now + n * :kinds + seq - :first, :now
FROM rounds CROSS JOIN jobs WHERE seq > :first AND seq <= :first + :kinds;
UPDATE history_place SET place = (SELECT max(seq) FROM events)
"""
MAKE_DUE = "UPDATE jobs INDEXED BY jobs_waiting_by_class SET run_at = :now WHERE state = 'pending' AND is_ready = 0"


def connect(directory: str) -> apsw.Connection:
    connection = apsw.Connection(f"{directory}/blixard.db")
    connection.execute("PRAGMA synchronous = off; PRAGMA cache_size = -500000")
    return connection


def add_jobs(directory: str, count: int) -> None:
    with blixard.Client(lambda: blixard.open_client(data_dir=directory)) as client:
        for kind in range(KINDS):
            payload = FunctionPayload(function="reminders:send")
            requirements = blixard.JobRequirements(app=app.name, isolation=blixard.Isolation.MINIMAL)
            spec = JobSpec(name=f"remind-{kind}", queue="reminders", payload=payload, requirements=requirements)
            client.submit(spec, NewJob(delay=86_400))
    connection = connect(directory)
    last, now = connection.execute("SELECT max(seq), created_at FROM jobs").get
    connection.execute(COPY, {"rounds": count // KINDS - 1, "first": last - KINDS, "kinds": KINDS, "now": now})
    connection.close()


def make_due(directory: str) -> None:
    connection = connect(directory)
    connection.execute(MAKE_DUE, {"now": time.time_ns() // 1_000})
    connection.close()


if __name__ == "__main__":
    if len(sys.argv) > 2:
        add_jobs(sys.argv[1], int(sys.argv[2]))
    else:
        make_due(sys.argv[1])
