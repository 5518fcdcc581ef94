-- list: session_is_available
-- Whether the session `s` takes new jobs.
s.state = 'online' AND s.cordoned_at IS NULL AND s.problem = ''

-- list: may_reserve
-- Whether the session takes new jobs, and no other one that does has reserved for the job `w_job` since :since.
EXISTS (SELECT 1 FROM sessions AS s WHERE s.id = :session AND {session_is_available}) AND NOT EXISTS (
    SELECT 1 FROM reservations AS r CROSS JOIN sessions AS s ON s.id = r.session
    WHERE r.job = w_job AND r.session <> :session AND r.reserved_at > :since AND {session_is_available}
)

-- name: find_reservation
-- A worker's reservation in a namespace.
-- quick
-- local
SELECT job, reserved_at, outlasting FROM reservations WHERE session = :session AND namespace = :namespace;

-- name: put_reservation
-- Store a worker's reservation, unless another worker has reserved for its job.
INSERT INTO reservations (session, namespace, job, reserved_at, outlasting)
SELECT :session, :namespace, w_job, :reserved_at, :outlasting FROM (SELECT :job AS w_job) WHERE {may_reserve} ORDER BY w_job
ON CONFLICT (session, namespace) DO UPDATE SET job = excluded.job, reserved_at = excluded.reserved_at, outlasting = excluded.outlasting
RETURNING session;

-- name: list_sized_leases
-- The jobs of a namespace that hold some of a worker's CPUs or memory.
-- local
SELECT j.id, j.claimed_at, p.cpus, p.memory_mb FROM jobs AS j CROSS JOIN placement_classes AS p ON p.id = j.class_id
WHERE j.session = :session AND j.claim_number >= 0 AND j.state IN ('claimed', 'in_progress')
    AND p.namespace = :namespace AND (p.cpus > 0 OR p.memory_mb > 0);

-- name: find_job_to_reserve
-- Of the next jobs of the classes at [[lane, place], …], the first that the session may reserve for: its lane, its seq and its rank.
-- local
WITH head AS MATERIALIZED (
    SELECT value ->> 0 AS w_lane, (
        SELECT seq FROM jobs WHERE is_ready = 1
            AND class_id = (SELECT class_id FROM due_classes WHERE lane = value ->> 0 AND place = value ->> 1 ORDER BY wake_at, share, place, head LIMIT 1)
        ORDER BY run_at - priority * 600000000, seq LIMIT 1
    ) AS w_job
    FROM json_each(:lanes)
)
SELECT w_lane, w_job, j.run_at - j.priority * 600000000 FROM head CROSS JOIN jobs AS j ON j.seq = w_job
WHERE {may_reserve} ORDER BY 3, 2 LIMIT 1;

-- name: list_needed_jobs
-- For each lane, the first due job that a running job may be waiting for: one of :awaited, or a descendant of either.
-- The search covers :width children of each job and :limit jobs, starting with those of the session.
-- local
WITH RECURSIVE needed (n_is_remote, n_seq) AS (
    SELECT j.session <> :session, j.seq FROM jobs AS j INDEXED BY jobs_leased
    WHERE j.state IN ('claimed', 'in_progress') AND j.namespace = :namespace
        AND EXISTS (SELECT 1 FROM jobs AS c WHERE c.parent = j.seq AND c.finished_at IS NULL)
    UNION ALL
    SELECT 0, j.seq FROM json_each(:awaited) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.value
    UNION ALL
    SELECT n_is_remote, j.seq FROM needed
    CROSS JOIN jobs AS j ON j.seq IN (SELECT c.seq FROM jobs AS c WHERE c.parent = n_seq AND c.finished_at IS NULL LIMIT :width)
    ORDER BY 1 LIMIT :limit
)
SELECT p.lane, j.seq, min(j.run_at - j.priority * 600000000) FROM needed
CROSS JOIN jobs AS j ON j.seq = n_seq CROSS JOIN placement_classes AS p ON p.id = j.class_id
WHERE +j.is_ready = 1 GROUP BY p.lane;

-- name: list_reserved_jobs
-- The due jobs that these workers have reserved for since :since, with their ranks and classes.
SELECT r.session, j.id, j.run_at - j.priority * 600000000, j.class_id FROM json_each(:sessions) AS wanted
CROSS JOIN reservations AS r ON r.session = wanted.value AND r.namespace = :namespace
CROSS JOIN jobs AS j ON j.seq = r.job
WHERE r.reserved_at > :since AND +j.is_ready = 1;

-- name: list_outlasting_jobs
-- The jobs that outlasted a reservation on one of these workers, and still run there.
SELECT j.id FROM json_each(:sessions) AS wanted
CROSS JOIN reservations AS r ON r.session = wanted.value AND r.namespace = :namespace
CROSS JOIN json_each(r.outlasting) AS listed CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = listed.value
WHERE +j.session = r.session AND +j.state IN ('claimed', 'in_progress') LIMIT :limit;
