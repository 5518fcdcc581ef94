"""``fill_backlog.py DIRECTORY COUNT`` adds the jobs of many tenants, including paused and scheduled ones."""

import sys

import apsw

import blixard
from blixard.domain.job import NewJob
from blixard.domain.job_limits import Share
from blixard.domain.payload import FunctionPayload
from blixard.domain.spec import JobSpec

JOBS_PER_TENANT = 100
# Of five rounds, one is due, one is scheduled, one was cancelled and two have completed.
COPY = """
WITH RECURSIVE rounds (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM rounds WHERE n < :rounds),
ends AS (SELECT n, CASE WHEN n % 5 = 2 THEN 'cancelled' WHEN n % 5 > 2 THEN 'completed' END AS ending FROM rounds)
INSERT INTO jobs (
    namespace, id, spec_id, class_id, state, is_ready, priority, run_at, max_retries, max_lost, arguments,
    created_at, updated_at, finished_at, outcome
)
SELECT namespace, printf('order_%03d_%09d', n, seq), spec_id, class_id, coalesce(ending, 'pending'), n % 5 = 0,
    priority, run_at + (n % 5 = 1) * 30 * 86400000000, max_retries, max_lost,
    printf('[[{"order": %d, "email": "user%d@example.org"}], {}]', seq * 100 + n, seq),
    :now + n * :tenants + seq - :first, :now, iif(ending IS NULL, NULL, :now + n * :tenants + seq - :first), ending
FROM ends CROSS JOIN jobs WHERE seq > :first
"""


if __name__ == "__main__":
    directory = sys.argv[1]
    tenants = int(sys.argv[2]) // JOBS_PER_TENANT
    with blixard.Client(lambda: blixard.open_client(data_dir=directory)) as client:
        for tenant in range(tenants):
            name = "ship" if tenant % 4 else "mail"
            payload = FunctionPayload(function=f"shop:{name}")
            client.submit(JobSpec(name=name, queue="shop", payload=payload, share=Share(f"tenant-{tenant}")), NewJob())
            if tenant == 0:
                client.functions.pause(name)
    connection = apsw.Connection(f"{directory}/blixard.db")
    connection.execute("PRAGMA synchronous = off; PRAGMA cache_size = -500000")
    last, now = connection.execute("SELECT max(seq), created_at FROM jobs").get
    connection.execute(COPY, {"rounds": JOBS_PER_TENANT - 1, "tenants": tenants, "first": last - tenants, "now": now})
    connection.close()
