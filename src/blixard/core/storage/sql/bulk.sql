-- list: wanted
-- The jobs :ids, each `j` with its spec `s`.
FROM json_each(:ids) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.value CROSS JOIN specs AS s ON s.id = j.spec_id

-- name: find_callers
-- Those of the given jobs that call a function: app, creation time, and the time of the last retry by hand.
SELECT j.id, s.body ->> '$.requirements.app', j.created_at, (SELECT max(at) FROM events WHERE job = j.seq AND type = 'reopened')
{wanted}
WHERE s.body ->> '$.payload.function' = :function
ORDER BY wanted.key;

-- name: find_arguments
-- The arguments of the given jobs.
SELECT j.id, j.arguments, j.arguments_blob {wanted} ORDER BY wanted.key;

-- list: changes
-- The events that changed the state of the job `j`.
FROM events WHERE job = j.seq AND type NOT IN ('progress', 'cancel_requested')

-- name: find_changed_after
-- Those of the given jobs whose state has changed after the event :position, and the type of their last change up to it, if one is kept.
SELECT j.id, (SELECT type {changes} AND seq <= :position ORDER BY seq DESC LIMIT 1)
{wanted}
WHERE EXISTS (SELECT 1 {changes} AND seq > :position);

-- name: find_failed_workflows
-- The outermost workflows around the given jobs, if they failed or were cancelled. Only a retry of these reopens their children.
WITH RECURSIVE enclosing (seq, parent) AS (
    SELECT NULL, j.parent {wanted}
    UNION
    SELECT p.seq, p.parent FROM enclosing AS e CROSS JOIN jobs AS p ON p.seq = e.parent
    WHERE (SELECT body ->> '$.workflow' FROM specs WHERE id = p.spec_id)
)
SELECT j.id, s.name, j.state FROM enclosing AS e CROSS JOIN jobs AS j ON j.seq = e.seq CROSS JOIN specs AS s ON s.id = j.spec_id
WHERE +j.state IN ('failed', 'cancelled') AND (j.parent IS NULL OR j.parent NOT IN (SELECT seq FROM enclosing WHERE seq IS NOT NULL))
ORDER BY j.seq;

-- list: named
-- The jobs :ids, and what others may depend on: these jobs and their maps.
WITH named AS MATERIALIZED (
    SELECT j.seq, j.batch FROM json_each(:ids) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.value
), awaited (seq) AS (
    SELECT seq FROM named
    UNION
    SELECT -w.seq FROM named CROSS JOIN awaited_batches AS w ON w.namespace = :namespace AND w.batch = named.batch
)

-- name: list_cancelled_along
-- Up to :limit other jobs that a cancellation of the given ones reaches directly: dependents that need another outcome, and children.
{named}
SELECT c.id
FROM awaited AS a CROSS JOIN dependencies AS d INDEXED BY dependencies_open ON d.parent = a.seq AND d.parent_state IS NULL
CROSS JOIN jobs AS c ON c.seq = d.child
WHERE d.attempt IS NULL AND d.condition <> 'ended' AND c.finished_at IS NULL AND c.seq NOT IN (SELECT seq FROM named)
UNION ALL
SELECT c.id
FROM named AS p CROSS JOIN jobs AS c INDEXED BY jobs_living_children ON c.parent = p.seq AND c.parent IS NOT NULL AND c.finished_at IS NULL
WHERE c.cancel_requested_at IS NULL AND c.seq NOT IN (SELECT seq FROM named)
    AND (SELECT body ->> '$.cleanup' FROM specs WHERE id = c.spec_id) IS NULL
LIMIT :limit;

-- name: list_cancelled_dependents
-- Up to :limit other jobs that need the given ones to complete, and that the outcome of a dependency has cancelled.
{named}
SELECT c.id FROM awaited AS a CROSS JOIN dependencies AS d ON d.parent = a.seq CROSS JOIN jobs AS c ON c.seq = d.child
WHERE d.attempt IS NULL AND d.condition = 'completed' AND +c.state = 'cancelled' AND c.error ->> 'type' = 'ParentEnded'
    AND c.seq NOT IN (SELECT seq FROM named)
LIMIT :limit;
