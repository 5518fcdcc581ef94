-- list: reason
-- Reason for the bad end of an attempt or job, as `describe_error` gives it, but 1,000 characters at most: a page has many events.
-- The job's error belongs to its latest attempt, and that of a completed one holds only notes (see `rows.py`).
(
    SELECT substr((error ->> '$.type') || coalesce(': ' || nullif(error ->> '$.message', ''), ''), 1, 1000)
    FROM (SELECT coalesce((SELECT a.error FROM attempts AS a WHERE a.job = e.job AND a.attempt = e.attempt), iif(jobs.attempt = e.attempt, jobs.error, NULL)) AS error)
    WHERE e.type IN ('failed', 'cancelled', 'retried', 'lost') AND error ->> '$.type' NOT IN ('its times', 'not kept')
)

-- name: list_events_behind
-- The next events of a namespace, of any job; a removed job is known by the event of its submission. `default` has no index of its own, which every
-- submission would pay for: those of others are passed over.
SELECT
    e.seq, coalesce(jobs.id, e.job_id, (SELECT s.job_id FROM events AS s WHERE s.job = e.job AND s.job_id IS NOT NULL ORDER BY s.seq LIMIT 1)),
    coalesce(specs.name, e.name), e.type, e.attempt, e.at, coalesce(e.batch, jobs.batch), e.worker,
    coalesce(e.reason, {reason}), iif(substr(jobs.id, 1, 4) = 'sch_', (SELECT s.name FROM schedules AS s WHERE s.id = substr(jobs.id, 1, 30)), NULL)
FROM events AS e
LEFT JOIN jobs ON jobs.seq = e.job
LEFT JOIN specs ON specs.id = jobs.spec_id
WHERE e.seq IN (
    SELECT * FROM (
        SELECT seq FROM events NOT INDEXED
        WHERE :namespace = 'default' AND namespace = 'default' AND seq > :after AND seq <= :last ORDER BY seq LIMIT :limit
    )
    UNION ALL
    SELECT * FROM (
        SELECT seq FROM events INDEXED BY events_of_namespaces
        WHERE namespace = :namespace AND namespace <> 'default' AND seq > :after AND seq <= :last ORDER BY seq LIMIT :limit
    )
)
ORDER BY e.seq;

-- name: find_events_before
-- How many of the :limit last events of a namespace in (:after, :last] there are, and the oldest of them.
SELECT count(*), min(seq) FROM (
    SELECT * FROM (
        SELECT seq FROM events NOT INDEXED
        WHERE :namespace = 'default' AND namespace = 'default' AND seq > :after AND seq <= :last ORDER BY seq DESC LIMIT :limit
    )
    UNION ALL
    SELECT * FROM (
        SELECT seq FROM events INDEXED BY events_of_namespaces
        WHERE namespace = :namespace AND namespace <> 'default' AND seq > :after AND seq <= :last ORDER BY seq DESC LIMIT :limit
    )
);

-- name: list_events_of_job_behind
-- The next events of one job, by its index.
SELECT
    e.seq, jobs.id, specs.name, e.type, e.attempt, e.at, jobs.batch, e.worker,
    {reason}, (SELECT s.name FROM schedules AS s WHERE s.id = substr(jobs.id, 1, 30))
FROM jobs
JOIN specs ON specs.id = jobs.spec_id
CROSS JOIN events AS e ON e.job = jobs.seq AND e.seq > :after
WHERE jobs.namespace = :namespace AND jobs.id = :job
ORDER BY e.seq LIMIT :limit;

-- name: add_events_of_sandboxes
-- :events is [[namespace, id of the sandbox, its name, type, at, reason], …].
INSERT INTO events (namespace, job, type, attempt, at, job_id, name, reason)
SELECT value ->> 0, 0, value ->> 3, 0, value ->> 4, value ->> 1, value ->> 2, value ->> 5 FROM json_each(:events);

-- name: find_event_bounds
-- The oldest and the newest event that are kept, and the gaps. Each restore ends its gap with an event that has the gap's start as its attempt.
-- quick
SELECT (SELECT min(seq) FROM events), (SELECT max(seq) FROM events), (
    SELECT json_group_array(json_array(attempt, seq)) FROM events INDEXED BY events_of_namespaces
    WHERE namespace = '(restore)' AND namespace <> 'default'
);

-- name: summarize_events
-- The number of the next events, their last position, and the namespace, type and subjects of those of some :types.
-- The subjects are null if the job was removed, and the event of its submission too.
-- quick
-- local
SELECT count(*), max(e.seq), json_group_array(json_array(e.namespace, e.type, json(coalesce(
    (
        SELECT json_array(
            jobs.id, jobs.batch, (SELECT name FROM specs WHERE id = jobs.spec_id),
            iif(substr(jobs.id, 1, 4) = 'sch_', (SELECT s.name FROM schedules AS s WHERE s.id = substr(jobs.id, 1, 30)), NULL)
        )
        FROM jobs WHERE jobs.seq = e.job
    ),
    iif(e.job_id IS NULL, NULL, json_array(e.job_id, e.name)),
    (SELECT json_array(s.job_id, e.batch) FROM events AS s WHERE s.job = e.job AND s.job_id IS NOT NULL ORDER BY s.seq LIMIT 1)
)))) FILTER (WHERE e.type IN (SELECT value FROM json_each(:types)))
FROM (SELECT seq, namespace, type, job, job_id, name, batch FROM events WHERE seq > :after ORDER BY seq LIMIT :limit) AS e;
