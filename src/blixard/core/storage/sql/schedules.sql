-- name: add_schedule
-- Store a schedule, unless its name is taken.
INSERT INTO schedules (id, namespace, name, body, is_paused, next_at, created_at, updated_at, origin, declaration)
VALUES (:id, :namespace, :name, :body, :is_paused, :next_at, :now, :now, :origin, :declaration)
ON CONFLICT (namespace, name) DO NOTHING
RETURNING id;

-- name: change_schedule
-- Replace a schedule if it has not changed since it was read.
UPDATE schedules SET
    body = :body, is_paused = :is_paused, next_at = :next_at, problem = :problem, revision = revision + 1, updated_at = :now,
    origin = :origin, declaration = :declaration
WHERE id = :id AND revision = :revision
RETURNING id;

-- name: set_schedule_problem
-- Record why a schedule does not fire, if it has not changed since it was read.
UPDATE schedules SET problem = :problem WHERE id = :id AND revision = :revision;

-- name: remove_schedule
-- Remove a schedule; its jobs stay.
DELETE FROM schedules WHERE namespace = :namespace AND name = :name RETURNING id;

-- name: find_schedule
-- One schedule by its name.
-- quick
SELECT id, namespace, name, body, is_paused, revision, next_at, last_tick, last_job, fired, skipped, problem, created_at, updated_at, origin, declaration
FROM schedules WHERE namespace = :namespace AND name = :name;

-- name: list_schedules
-- Schedules behind a name, in the order of names.
SELECT id, namespace, name, body, is_paused, revision, next_at, last_tick, last_job, fired, skipped, problem, created_at, updated_at, origin, declaration
FROM schedules WHERE namespace = :namespace AND name > :after ORDER BY name LIMIT :limit;

-- name: find_schedule_name
-- The name of a schedule by its id.
-- quick
-- local
SELECT name FROM schedules WHERE id = :id AND namespace = :namespace;

-- name: find_schedule_names
-- The names of some schedules by their ids.
-- quick
-- local
SELECT id, name FROM schedules WHERE id IN (SELECT value FROM json_each(:ids)) AND namespace = :namespace;

-- name: list_failing_schedules
-- Active schedules whose last tick became no job, or whose newest job that has ended failed: among the newest 20, since more may wait.
-- The plus lets the index be used: a column would be compared as text, which the expression in the index is not declared to be.
-- local
SELECT id, namespace, name, body, is_paused, revision, next_at, last_tick, last_job, fired, skipped, problem, created_at, updated_at, origin, declaration
FROM schedules WHERE namespace = :namespace AND next_at IS NOT NULL AND (problem IS NOT NULL OR 'failed' = (
    SELECT state FROM (
        SELECT state, finished_at FROM jobs INDEXED BY jobs_of_schedules
        WHERE substr(id, 1, 4) = 'sch_' AND namespace = :namespace AND substr(id, 1, 30) = +schedules.id
        ORDER BY created_at DESC, seq DESC LIMIT 20
    ) WHERE finished_at IS NOT NULL LIMIT 1
)) ORDER BY name LIMIT :limit;

-- name: list_runs
-- The newest jobs of some schedules, newest first, with why they failed: at most 1,000 characters. Others may have an error that names lost files.
-- local
SELECT wanted.value, picked.value ->> 0, picked.value ->> 1, picked.value ->> 2, picked.value ->> 3
FROM json_each(:schedules) AS wanted, json_each((
    SELECT json_group_array(json_array(
        id, state, coalesce(finished_at, started_at, created_at),
        iif(
            state IN ('failed', 'cancelled') AND error ->> '$.type' NOT IN ('its times', 'not kept'),
            substr((error ->> '$.type') || coalesce(': ' || nullif(error ->> '$.message', ''), ''), 1, 1000), NULL
        )
    )) FROM (
        SELECT id, state, finished_at, started_at, created_at, error FROM jobs INDEXED BY jobs_of_schedules
        WHERE substr(id, 1, 4) = 'sch_' AND namespace = :namespace AND substr(id, 1, 30) = wanted.value
        ORDER BY created_at DESC, seq DESC LIMIT :limit
    )
)) AS picked
ORDER BY wanted.key, picked.key;

-- name: count_schedules
-- How many schedules a namespace has.
SELECT count(*) FROM schedules WHERE namespace = :namespace;

-- name: list_due_schedules
-- Schedules whose next tick has come, the longest due first.
SELECT id, namespace, name, body, is_paused, revision, next_at, last_tick, last_job, fired, skipped, problem, created_at, updated_at, origin, declaration
FROM schedules WHERE next_at <= :now ORDER BY next_at, id LIMIT :limit;

-- name: next_schedule_at
-- When the next tick comes.
-- quick
-- local
SELECT min(next_at) FROM schedules WHERE next_at IS NOT NULL;

-- name: guard_schedule
-- Fail, and with it the transaction, if the schedule has changed since it was read.
INSERT INTO schedule_guard (slot, revision)
VALUES (1, (SELECT revision FROM schedules WHERE id = :id AND revision = :revision))
ON CONFLICT (slot) DO UPDATE SET revision = excluded.revision;

-- name: advance_schedule
-- Record a handled tick: :job was submitted for it, or none.
UPDATE schedules SET
    last_tick = :last_tick, next_at = :next_at, last_job = coalesce(:last_job, last_job), fired = fired + :fired, skipped = skipped + :skipped,
    problem = :problem, revision = revision + 1, updated_at = :now
WHERE id = :id AND revision = :revision AND is_paused = 0;

-- name: list_unfinished_runs
-- The unfinished jobs of a schedule, newest first. Without :with_backfills, only manual runs and those that were retried.
SELECT id FROM jobs INDEXED BY jobs_unfinished_runs
WHERE id > 'sch_' AND id < 'sch_~' AND finished_at IS NULL AND namespace = :namespace AND substr(id, 1, 30) = :schedule AND (
    :with_backfills OR substr(id, 31, 5) = '.run_' OR EXISTS (SELECT 1 FROM events AS e WHERE e.job = jobs.seq AND e.type = 'reopened')
)
ORDER BY seq DESC LIMIT :limit;

-- name: pair_runs
-- For the failed and cancelled jobs among :ids whose schedule forbids overlap: each id, its number and that of the one before it, oldest first.
SELECT j.id, j.seq, lag(j.seq) OVER (PARTITION BY s.id ORDER BY j.seq)
FROM json_each(:ids) AS wanted CROSS JOIN schedules AS s ON s.id = substr(wanted.value, 1, 30)
CROSS JOIN jobs AS j ON j.namespace = s.namespace AND j.id = wanted.value
WHERE s.namespace = :namespace AND s.body ->> '$.overlap' = 'skip' AND +j.state IN ('failed', 'cancelled') ORDER BY j.seq;

-- list: retried
-- The jobs r of :pairs [[job, the one before it or null], …] that can still be reopened.
json_each(:pairs) AS pair CROSS JOIN jobs AS r ON r.seq = pair.value ->> 0 AND +r.state IN ('failed', 'cancelled')

-- list: followers
-- The edges by which other jobs of their schedule wait for those jobs.
SELECT d.parent, d.child FROM {retried} CROSS JOIN dependencies AS d ON d.parent = r.seq CROSS JOIN jobs AS c ON c.seq = d.child
WHERE d.condition = 'ended' AND substr(c.id, 1, 30) = substr(r.id, 1, 30)

-- name: release_following_runs
-- Settle those edges, unless that has happened.
UPDATE dependencies SET (parent_state, settled_at) = (SELECT p.state, p.finished_at FROM jobs AS p WHERE p.seq = dependencies.parent)
WHERE (parent, child) IN ({followers}) AND parent_state IS NULL;

-- name: unchain_runs
-- Take the jobs of :pairs out of their earlier order, with which the new one could form a cycle.
DELETE FROM dependencies WHERE (parent, child) IN (SELECT * FROM (
    {followers}
    UNION
    SELECT d.parent, d.child FROM {retried} CROSS JOIN dependencies AS d ON d.child = r.seq
    WHERE d.condition = 'ended' AND d.attempt IS NULL AND abs(d.parent) < 9007199254740992  -- not their turns in a sequence
));

-- name: chain_runs
-- Make each job of :pairs follow the one before it, and the first one the unfinished jobs of its schedule.
-- An edge between ended jobs is settled, and reopening both opens it.
INSERT INTO dependencies (parent, child, condition, parent_state, settled_at)
SELECT p.seq, r.seq, 'ended', iif(p.finished_at IS NULL, NULL, p.state), p.finished_at
FROM {retried} CROSS JOIN jobs AS p ON p.seq = pair.value ->> 1
UNION ALL
SELECT p.seq, r.seq, 'ended', NULL, NULL
FROM {retried} CROSS JOIN jobs AS p INDEXED BY jobs_unfinished_runs
    ON p.id > 'sch_' AND p.id < 'sch_~' AND p.finished_at IS NULL AND p.namespace = r.namespace AND substr(p.id, 1, 30) = substr(r.id, 1, 30)
WHERE pair.value ->> 1 IS NULL
ORDER BY 2, 1
ON CONFLICT DO NOTHING;

-- name: mark_chained_runs
-- Make the end of each earlier job settle those edges.
UPDATE jobs SET has_dependents = 1 WHERE seq IN (SELECT d.parent FROM {retried} CROSS JOIN dependencies AS d ON d.child = r.seq);

-- name: mark_following_runs
-- Make the deletion of each later job remove those edges.
UPDATE jobs SET after = '[]' WHERE seq IN (SELECT value ->> 0 FROM json_each(:pairs)) AND after IS NULL;

-- name: copy_tick
-- Give the job :copy the tick of the job :original, if that descends from a schedule. An older job with that id is left alone.
UPDATE jobs SET scheduled_root = (
    SELECT coalesce(o.scheduled_root, CASE WHEN substr(o.id, 1, 4) = 'sch_' THEN o.id END)
    FROM jobs AS o WHERE o.namespace = :namespace AND o.id = :original
) WHERE namespace = :namespace AND id = :copy AND created_at >= :now;
