-- name: add_step
-- Store a step or wait of an attempt at one position, if the session holds it. An existing one stays and is not returned.
INSERT INTO steps (job, position, kind, name, attempt, started_at, ended_at, wake_at, value, blob, digest)
SELECT jobs.seq, :position, :kind, :name, jobs.attempt, :started_at, :ended_at, :wake_at, :value, :blob, :digest
FROM jobs
WHERE jobs.namespace = :namespace AND jobs.id = :id AND jobs.attempt = :attempt
    AND +jobs.session = :session AND +jobs.state IN ('claimed', 'in_progress')
    AND EXISTS (SELECT 1 FROM sessions WHERE sessions.id = :session AND sessions.state IN ('online', 'draining'))
ON CONFLICT (job, position) DO NOTHING
RETURNING position;

-- name: settle_step
-- End an open sleep whose time has come, or an open wait whose signal or time has come; each signal ends one wait, the oldest first.
UPDATE steps SET
    ended_at = :now,
    signal = picked_signal,
    value = (SELECT value FROM job_signals WHERE seq = picked_signal)
FROM (
    SELECT jobs.seq AS picked_job, (
        SELECT min(g.seq) FROM steps AS s JOIN job_signals AS g ON g.job = s.job AND g.name = s.name
        WHERE s.job = jobs.seq AND s.position = :position AND s.kind = 'wait'
            AND NOT EXISTS (SELECT 1 FROM steps AS t WHERE t.signal = g.seq)
    ) AS picked_signal
    FROM jobs
    WHERE jobs.namespace = :namespace AND jobs.id = :id AND jobs.attempt = :attempt
        AND +jobs.session = :session AND +jobs.state IN ('claimed', 'in_progress')
        AND EXISTS (SELECT 1 FROM sessions WHERE sessions.id = :session AND sessions.state IN ('online', 'draining'))
) AS picked
WHERE steps.job = picked_job AND steps.position = :position AND steps.ended_at IS NULL
    AND (picked_signal IS NOT NULL OR steps.wake_at <= :now)
RETURNING position;

-- name: find_step
-- The step of a job at one position.
SELECT s.position, s.kind, s.name, s.attempt, s.started_at, s.ended_at, s.wake_at, s.signal, s.value, s.blob
FROM jobs CROSS JOIN steps AS s ON s.job = jobs.seq AND s.position = :position
WHERE jobs.namespace = :namespace AND jobs.id = :id;

-- name: has_steps
-- One row if a job has any durable step, which few have: listing them may take a while.
-- quick
SELECT 1 FROM jobs CROSS JOIN steps AS s ON s.job = jobs.seq WHERE jobs.namespace = :namespace AND jobs.id = :id LIMIT 1;

-- name: list_steps
-- A page of a job's durable steps, in order, from a position on.
SELECT s.position, s.kind, s.name, s.attempt, s.started_at, s.ended_at, s.wake_at, s.signal, NULL, s.blob
FROM jobs CROSS JOIN steps AS s ON s.job = jobs.seq AND s.position >= :position
WHERE jobs.namespace = :namespace AND jobs.id = :id ORDER BY s.position LIMIT :limit;

-- name: list_recent_steps
-- The open steps of a job, then its latest ones, each with the number of all its steps.
SELECT s.position, s.kind, s.name, s.attempt, s.started_at, s.ended_at, s.wake_at, s.signal, NULL, s.blob, count(*) OVER ()
FROM jobs CROSS JOIN steps AS s ON s.job = jobs.seq AND s.position >= 0
WHERE jobs.namespace = :namespace AND jobs.id = :id ORDER BY s.ended_at IS NOT NULL, s.position DESC LIMIT :limit;

-- name: list_open_steps
-- Open sleeps and waits of a job.
SELECT s.position, s.kind, s.name, s.attempt, s.started_at, s.ended_at, s.wake_at, s.signal, NULL, NULL
FROM jobs CROSS JOIN steps AS s ON s.job = jobs.seq AND s.ended_at IS NULL
WHERE jobs.namespace = :namespace AND jobs.id = :id ORDER BY s.position;

-- name: add_step_error
-- Store or replace the error of a step, if the session holds the attempt.
INSERT OR REPLACE INTO step_errors (job, position, name, digest, error)
SELECT jobs.seq, :position, :name, :digest, :error FROM jobs
WHERE jobs.namespace = :namespace AND jobs.id = :id AND jobs.attempt = :attempt
    AND +jobs.session = :session AND +jobs.state IN ('claimed', 'in_progress')
    AND EXISTS (SELECT 1 FROM sessions WHERE sessions.id = :session AND sessions.state IN ('online', 'draining'))
RETURNING position;

-- name: find_step_error
-- The error of a job's step at one position.
SELECT e.error FROM jobs CROSS JOIN step_errors AS e ON e.job = jobs.seq AND e.position = :position
WHERE jobs.namespace = :namespace AND jobs.id = :id;

-- name: list_step_records
-- A page of a job's stored and failed steps, from a position on.
SELECT s.position, s.kind, s.name, s.digest, 'stored'
FROM jobs CROSS JOIN steps AS s ON s.job = jobs.seq AND s.position >= :position
WHERE jobs.namespace = :namespace AND jobs.id = :id
UNION ALL
SELECT e.position, 'step', e.name, e.digest, iif(e.is_retried, 'retried', 'failed')
FROM jobs CROSS JOIN step_errors AS e ON e.job = jobs.seq AND e.position >= :position
WHERE jobs.namespace = :namespace AND jobs.id = :id AND NOT EXISTS (SELECT 1 FROM steps WHERE job = e.job AND position = e.position)
ORDER BY 1 LIMIT :limit;

-- name: add_signal
-- Store a signal to a job that has not ended, as long as it has fewer than :most. One of the same key is the same signal.
INSERT INTO job_signals (job, key, name, value, created_at)
SELECT jobs.seq, :key, :name, :value, :now FROM jobs
WHERE jobs.namespace = :namespace AND jobs.id = :id AND jobs.state NOT IN ('completed', 'failed', 'cancelled')
    AND (SELECT count(*) FROM job_signals AS g WHERE g.job = jobs.seq) < :most
ON CONFLICT (job, key) DO NOTHING
RETURNING seq;

-- name: find_signal
-- Whether a signal with this key exists, and the number of the job's signals.
SELECT count(*), count(*) FILTER (WHERE g.key = :key)
FROM jobs CROSS JOIN job_signals AS g ON g.job = jobs.seq
WHERE jobs.namespace = :namespace AND jobs.id = :id;
