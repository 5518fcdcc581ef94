-- name: add_session
-- Register a session of a worker. Its owner can replace the offer until the first sync.
INSERT INTO sessions (id, namespace, name, offer, state, host, pid, interpreter, registered_at, seen_at, token)
VALUES (:id, :namespace, :name, :offer, 'online', :host, :pid, :interpreter, :now, :now, :token)
ON CONFLICT (id) DO UPDATE SET offer = excluded.offer
WHERE namespace = excluded.namespace AND token = excluded.token AND state = 'online' AND renewals = 0 AND last_number = 0
RETURNING id;

-- name: find_session
-- One session.
-- quick
SELECT id, namespace, name, offer, state, host, pid, interpreter, registered_at, seen_at, renewals, last_number, token, cordoned_at
FROM sessions WHERE id = :id;

-- name: list_sessions
-- Living sessions that serve a namespace, with the number of their leases, counted from the jobs. Runs of sandboxes take no slot.
-- local
SELECT id, namespace, name, offer, state, host, pid, interpreter, registered_at, seen_at, renewals, last_number, token, cordoned_at,
    (SELECT count(*) FROM jobs WHERE jobs.session = sessions.id AND jobs.state IN ('claimed', 'in_progress') AND claim_number >= 0) AS leased,
    problem
FROM sessions
WHERE id IN (
    SELECT id FROM sessions WHERE namespace = :namespace AND state IN ('online', 'draining')
    UNION
    SELECT id FROM sessions
    WHERE namespace = 'default' AND :namespace <> 'default' AND state IN ('online', 'draining') AND offer ->> '$.labels.blixard-shared' IS NOT NULL
)
ORDER BY id LIMIT :limit;

-- name: list_watched_sessions
-- Sessions for the rescuer: living ones, and dead or closed ones or the sandbox host's while they hold leases.
-- local
SELECT id, state, host, renewals, extension FROM sessions WHERE state IN ('online', 'draining')
    AND (id <> '(local)' OR EXISTS (SELECT 1 FROM jobs WHERE jobs.session = sessions.id AND jobs.state IN ('claimed', 'in_progress')))
UNION ALL
SELECT id, state, host, renewals, extension FROM sessions
WHERE state IN ('dead', 'closed')
    AND EXISTS (SELECT 1 FROM jobs WHERE jobs.session = sessions.id AND jobs.state IN ('claimed', 'in_progress'));

-- name: list_strict_leases
-- Leases of a session, claimed by the syncs :first to :last, whose jobs must never run beside their replacements.
-- They have a unique key, a concurrency limit, a quota on running jobs, or a schedule that forbids overlap.
SELECT j.namespace, j.id, j.attempt FROM jobs AS j INDEXED BY jobs_leased
WHERE j.session = :session AND j.claim_number BETWEEN :first AND :last AND j.state IN ('claimed', 'in_progress') AND (
    j.unique_scope IS NOT NULL
    OR EXISTS (
        SELECT 1 FROM class_limits AS x CROSS JOIN limit_keys AS k ON k.id = x.key_id CROSS JOIN limits AS l ON l.id = k.limit_id
        WHERE x.class_id = j.class_id AND l.concurrency IS NOT NULL
    )
    OR EXISTS (
        SELECT 1 FROM quotas AS u
        WHERE u.namespace = j.namespace AND coalesce(u.amounts ->> 'running', u.amounts ->> 'cpus', u.amounts ->> 'memory_mb') IS NOT NULL
    )
    OR substr(j.id, 1, 4) = 'sch_' AND EXISTS (
        SELECT 1 FROM schedules AS s WHERE s.id = substr(j.id, 1, 30) AND s.namespace = j.namespace AND s.body ->> '$.overlap' = 'skip'
    )
);

-- name: drain_session
-- Drain a session: it gets no new jobs.
UPDATE sessions SET state = 'draining' WHERE id = :id AND namespace = :namespace AND state IN ('online', 'draining')
RETURNING id;

-- name: cordon_session
-- Cordon a session, which then gets no new jobs, or (:cordoned_at NULL) uncordon it.
UPDATE sessions SET cordoned_at = :cordoned_at WHERE id = :id AND namespace = :namespace AND state IN ('online', 'draining')
RETURNING id;

-- name: find_session_problem
-- The fault that a worker last reported.
-- quick
-- local
SELECT problem FROM sessions WHERE id = :id;

-- name: set_session_problem
-- Store the fault that a worker reports, or an empty one when it has recovered.
UPDATE sessions SET problem = :problem WHERE id = :id;

-- name: expire_session
-- Mark a session as dead if it was not renewed since it was observed.
UPDATE sessions SET state = 'dead', ended_at = :now
WHERE id = :id AND renewals = :renewals AND state IN ('online', 'draining')
RETURNING id;

-- name: close_session
-- Close the session of a worker that signs off.
UPDATE sessions SET state = 'closed', ended_at = :now
WHERE id = :id AND namespace = :namespace AND token = :token AND state IN ('online', 'draining')
RETURNING id;

-- name: find_interrupted_sessions
-- The indexes of those :sessions that are not online, hold a job to be cancelled, or hold an unstarted one after any pause since :since.
-- local
SELECT wanted.key FROM json_each(:sessions) AS wanted
WHERE NOT EXISTS (SELECT 1 FROM sessions WHERE id = wanted.value AND +state = 'online')
    OR EXISTS (
        SELECT 1 FROM jobs
        WHERE session = wanted.value AND cancel_requested_at IS NOT NULL AND state IN ('claimed', 'in_progress') AND +claim_number >= 0
    )
    OR EXISTS (SELECT 1 FROM queues WHERE paused_at > :since UNION ALL SELECT 1 FROM function_pauses WHERE paused_at > :since)
        AND EXISTS (SELECT 1 FROM jobs WHERE session = wanted.value AND state IN ('claimed', 'in_progress') AND +state = 'claimed');
