-- name: find_failing_leases
-- Of the attempts [[namespace, id, attempt], …], those that the session holds: whether a failure or a loss would be retried, and the
-- sessions that have refused the job's grants since it became due.
SELECT r.key, j.seq, j.spec_id, j.class_id, j.run_at, j.failures < j.max_retries, j.lost < j.max_lost, (
    SELECT json_group_array(a.session) FROM attempts AS a
    WHERE a.job = j.seq AND a.outcome = 'released' AND a.finished_at >= j.run_at
        AND a.error ->> 'type' IN (SELECT value FROM json_each(:refusals))
)
FROM json_each(:refs) AS r
CROSS JOIN jobs AS j ON j.namespace = r.value ->> 0 AND j.id = r.value ->> 1 AND j.attempt = r.value ->> 2
WHERE +j.session = :session AND +j.state IN ('claimed', 'in_progress');

-- name: list_failures_of_session
-- The keys that a worker has failed since :since.
-- local
SELECT key, session, failures, at FROM worker_failures WHERE session = :session AND at >= :since;

-- name: list_failures_of_keys
-- The workers that have failed these keys since :since.
-- local
SELECT f.key, f.session, f.failures, f.at FROM json_each(:keys) AS wanted CROSS JOIN worker_failures AS f ON f.key = wanted.value
WHERE f.at >= :since;

-- name: find_lane_due_time
-- The earliest due time among the first jobs of a lane's first classes.
-- local
SELECT min((SELECT run_at FROM jobs WHERE class_id = d.class_id AND is_ready = 1 ORDER BY run_at - priority * 600000000, seq LIMIT 1))
FROM (SELECT class_id FROM due_classes WHERE lane = :lane ORDER BY wake_at, share, place, head LIMIT 64) AS d;

-- name: find_lane_urgent_time
-- When the first of a lane's first jobs has waited for 1/:parts of the time until its deadline.
-- local
SELECT min((
    SELECT min(run_at + (deadline - run_at) / :parts)
    FROM (SELECT run_at, deadline FROM jobs WHERE class_id = d.class_id AND is_ready = 1 ORDER BY run_at - priority * 600000000, seq LIMIT 64)
))
FROM (SELECT class_id FROM due_classes WHERE lane = :lane ORDER BY wake_at, share, place, head LIMIT 64) AS d;

-- name: find_latest_claim
-- When these workers claimed the newest of the jobs that they hold.
-- local
SELECT max(j.claimed_at) FROM json_each(:sessions) AS wanted
CROSS JOIN jobs AS j ON j.session = wanted.value AND j.state IN ('claimed', 'in_progress');

-- name: add_worker_failures
-- Count failures of a worker. The count starts again in each :window.
INSERT INTO worker_failures (session, key, failures, at) VALUES (:session, :key, :failures, :at)
ON CONFLICT (session, key) DO UPDATE SET
    failures = excluded.failures + iif(at / :window = excluded.at / :window, failures, 0), at = excluded.at;

-- name: delete_failures_of_session
-- Remove a worker's failures from before :before.
DELETE FROM worker_failures WHERE session = :session AND at < :before;

-- name: delete_failures_of_key
-- Remove all workers' failures of a key from before :before.
DELETE FROM worker_failures WHERE key = :key AND at < :before;

-- list: avoiding_prefers
-- The preferences of the class `o`, with the key whose failures make its jobs avoid workers.
json_patch(o.prefers, json_object(:label, :key))

-- list: avoiding_class
-- The id of the copy of the class :class_id that has these preferences.
(
    SELECT n.id FROM placement_classes AS o
    CROSS JOIN placement_classes AS n USING (
        namespace, queue, worker_type, isolation, labels, cpus, memory_mb, submitter, limits, share, weight, sticky, resources
    )
    WHERE o.id = :class_id AND n.prefers = {avoiding_prefers}
)

-- list: moving_jobs
-- Those of the jobs [seq, …] that the session still holds in the class :class_id.
FROM json_each(:jobs) AS wanted CROSS JOIN jobs AS j ON j.seq = wanted.value
WHERE +j.class_id = :class_id AND +j.session = :session AND +j.state IN ('claimed', 'in_progress')

-- name: add_avoiding_class
-- Store that copy, or keep it from being pruned.
INSERT INTO placement_classes (
    namespace, queue, worker_type, isolation, labels, cpus, memory_mb, submitter, is_open, created_at,
    limits, share, weight, sticky, prefers, resources
)
SELECT namespace, queue, worker_type, isolation, labels, cpus, memory_mb, submitter, is_open, :now,
    limits, share, weight, sticky, {avoiding_prefers}, resources
FROM placement_classes AS o WHERE id = :class_id
ON CONFLICT DO UPDATE SET created_at = excluded.created_at;

-- name: copy_avoiding_specs
-- Store the jobs' specs in that class, with the same digests, so that a repeated submission still matches them.
INSERT INTO specs (namespace, digest, class_id, name, body, created_at)
SELECT namespace, digest, {avoiding_class}, name, body, :now FROM specs WHERE id IN (SELECT j.spec_id {moving_jobs}) ORDER BY id
ON CONFLICT (namespace, digest, class_id) DO UPDATE SET created_at = excluded.created_at;

-- name: discount_avoiding_jobs
-- Before the jobs move: remove them from the counters of their old class.
UPDATE class_counts SET n = n - (SELECT count(*) {moving_jobs} AND +j.state = class_counts.state)
WHERE class_id = :class_id AND state IN ('claimed', 'in_progress');

-- name: count_avoiding_jobs
-- Before the jobs move: count them in their new class.
INSERT INTO class_counts (class_id, state, n)
SELECT {avoiding_class}, j.state, count(*) {moving_jobs} GROUP BY j.state ORDER BY j.state
ON CONFLICT (class_id, state) DO UPDATE SET n = n + excluded.n;

-- name: move_avoiding_jobs
-- Give the jobs those copies of their class and specs.
UPDATE jobs SET (class_id, spec_id) = (
    SELECT copy.class_id, copy.id FROM specs AS s
    CROSS JOIN specs AS copy ON copy.namespace = s.namespace AND copy.digest = s.digest AND copy.class_id = {avoiding_class}
    WHERE s.id = jobs.spec_id
)
WHERE seq IN (SELECT j.seq {moving_jobs});
