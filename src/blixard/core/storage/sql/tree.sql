-- name: list_tree_members
-- The newest :limit children of a job or, if it has none, the nearest jobs connected to it by dependencies, itself included. A map is
-- one row, and only its first job is followed. Columns: id of the job or map, name, whether it is a map, a workflow, a child of the job,
-- marked to run again; the distinct values of `after`, state, and the times of submission, first start and end.
-- local
WITH RECURSIVE own (seq) AS (
    SELECT seq FROM jobs WHERE namespace = :namespace AND id = :id
), relatives (seq) AS (
    SELECT seq FROM own WHERE NOT EXISTS (SELECT 1 FROM children WHERE parent = own.seq)
    UNION
    SELECT d.parent FROM relatives AS r CROSS JOIN dependencies AS d ON d.child = r.seq AND d.attempt IS NULL
    WHERE abs(d.parent) < 9007199254740992  -- All jobs that wait for their turn in a sequence share these.
    UNION
    SELECT j.seq FROM relatives AS r CROSS JOIN jobs AS j
        ON j.seq IN (SELECT child FROM dependencies WHERE parent = r.seq AND attempt IS NULL LIMIT :limit)
    WHERE coalesce(j.batch_index, 0) = 0
    UNION
    SELECT -w.seq FROM relatives AS r CROSS JOIN jobs AS j ON j.seq = r.seq
    CROSS JOIN awaited_batches AS w ON w.namespace = j.namespace AND w.batch = j.batch
    UNION
    SELECT (SELECT seq FROM jobs WHERE namespace = w.namespace AND id >= w.batch || '.' AND id < w.batch || '/' ORDER BY id LIMIT 1)
    FROM relatives AS r CROSS JOIN awaited_batches AS w ON w.seq = -r.seq
    LIMIT :limit
), members (seq, is_child, runs_again) AS (
    SELECT seq, 0, 0 FROM relatives
    UNION ALL
    SELECT * FROM (SELECT child, 1, runs_again FROM children WHERE parent = (SELECT seq FROM own) ORDER BY child DESC LIMIT :limit)
), grouped AS (
    SELECT min(j.seq) AS seq, m.is_child, sum(m.runs_again) > 0 AS runs_again,
        group_concat(DISTINCT iif(j.after ->> '$[0][3]' IS NULL, j.after, json_remove(j.after, '$[0]'))) AS after
    FROM members AS m CROSS JOIN jobs AS j ON j.seq = m.seq
    GROUP BY coalesce(j.batch, j.id)
)
SELECT
    coalesce(j.batch, j.id), s.name, j.batch IS NOT NULL, s.body ->> '$.workflow', g.is_child, g.runs_again,
    '[' || coalesce(g.after, '') || ']', j.state, j.created_at,
    coalesce(iif(s.body ->> '$.workflow', (SELECT started_at FROM attempts WHERE job = j.seq ORDER BY attempt LIMIT 1), NULL), j.started_at),
    j.finished_at
FROM grouped AS g CROSS JOIN jobs AS j ON j.seq = g.seq CROSS JOIN specs AS s ON s.id = j.spec_id
ORDER BY j.seq;

-- name: summarize_maps
-- For each map: its jobs by state, and the first start, the last end and the first failure among its first :limit jobs.
-- local
SELECT wanted.value, (
    SELECT json_group_object(state, n) FROM batch_counts WHERE namespace = :namespace AND batch = wanted.value AND n > 0
), (
    SELECT json_array(min(started_at), max(finished_at), min(id) FILTER (WHERE state = 'failed')) FROM (
        SELECT id, state, started_at, finished_at FROM jobs
        WHERE namespace = :namespace AND id >= wanted.value || '.' AND id < wanted.value || '/' AND batch = wanted.value
        ORDER BY id LIMIT :limit
    )
)
FROM json_each(:ids) AS wanted;

-- name: count_awaited_children
-- Those of the given workflows that are waiting for children: id, unfinished children, all children.
-- local
SELECT j.id, (
    SELECT count(*) FROM jobs AS c INDEXED BY jobs_living_children
    WHERE c.parent = j.seq AND c.parent IS NOT NULL AND c.finished_at IS NULL
), (SELECT count(*) FROM children WHERE parent = j.seq)
FROM json_each(:ids) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.value
WHERE EXISTS (
    SELECT 1 FROM dependencies AS d INDEXED BY dependencies_open_waits
    WHERE d.child = j.seq AND d.attempt IS NOT NULL AND d.parent_state IS NULL
);

-- name: list_pending_descendants
-- Among the nearest :examined unfinished descendants of a job, the oldest due, delayed and paused one of each placement class.
-- Workflows that are waiting for their own children are left out. Blocked jobs follow if they have a sequence, since its head may be any job.
-- local
WITH RECURSIVE living (seq) AS (
    SELECT seq FROM jobs WHERE namespace = :namespace AND id = :id
    UNION ALL
    SELECT c.seq FROM living AS p CROSS JOIN jobs AS c INDEXED BY jobs_living_children
        ON c.parent = p.seq AND c.parent IS NOT NULL AND c.finished_at IS NULL
    LIMIT :examined
)
SELECT j.id, min(j.seq) FROM living AS l CROSS JOIN jobs AS j ON j.seq = l.seq
WHERE (j.state = 'pending' OR j.state = 'blocked' AND j.after ->> '$[0][3]' IS NOT NULL) AND j.id <> :id AND NOT EXISTS (
    SELECT 1 FROM dependencies AS d INDEXED BY dependencies_open_waits
    WHERE d.child = j.seq AND d.attempt IS NOT NULL AND d.parent_state IS NULL
)
GROUP BY j.class_id, j.state, j.is_ready, j.held_by ORDER BY j.state = 'blocked', 2 LIMIT :limit;

-- name: list_children_of_jobs
-- The children of the jobs :ids and of their deleted descendants, after the cursor (:parent, :child): their ids and cursors.
WITH named AS MATERIALIZED (
    SELECT p.seq FROM json_each(:ids) AS wanted CROSS JOIN jobs AS p ON p.namespace = :namespace AND p.id = wanted.value
)
SELECT j.id, k.parent, k.child FROM (
    SELECT parent, child FROM children
    WHERE parent IN (
        SELECT seq FROM named WHERE seq >= :parent
        UNION
        SELECT orphan.parent FROM named CROSS JOIN children AS orphan ON orphan.ancestor = named.seq WHERE orphan.parent >= :parent
    ) AND (parent > :parent OR child > :child)
    ORDER BY parent, child LIMIT :limit
) AS k CROSS JOIN jobs AS j ON j.seq = k.child
ORDER BY k.parent, k.child;

-- name: list_continued_jobs
-- The numbers of those of the jobs :ids that have continued as new.
SELECT j.seq FROM json_each(:ids) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.value
WHERE j.continued_after > 0;

-- name: scan_former_children
-- Among the :limit jobs after the number :after, the ids of the children of earlier histories of the workflows :parents.
-- Then the cursor, if more may follow.
WITH stretch AS MATERIALIZED (SELECT seq, parent FROM jobs WHERE seq > :after ORDER BY seq LIMIT :limit)
SELECT (
    SELECT json_group_array(j.id) FROM stretch CROSS JOIN jobs AS j ON j.seq = stretch.seq
    WHERE +stretch.parent IN (SELECT value FROM json_each(:parents))
        AND NOT EXISTS (SELECT 1 FROM children WHERE parent = j.parent AND child = j.seq)
), (SELECT max(seq) FROM stretch HAVING count(*) = :limit);

-- name: find_parents_of_jobs
-- For each of the jobs :ids that is its parent's child, with :any_history also of an earlier history: its id, and the parent's id and creation time.
SELECT j.id, p.id, p.created_at
FROM json_each(:ids) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.value
CROSS JOIN jobs AS p ON p.seq = j.parent
WHERE :any_history OR EXISTS (SELECT 1 FROM children WHERE parent = j.parent AND child = j.seq);

-- name: list_cancelled_descendants
-- The descendants that the cancellation of the jobs :ids has reached, except the children of workflows, which a replay reopens.
-- Without :is_replay, only workflows count. An automatic retry leaves stopped jobs alone. Columns: the number of the job among :ids, and the id.
WITH RECURSIVE submitters (seq, is_workflow, root, since, is_automatic) AS (
    SELECT j.seq, s.body ->> '$.workflow', j.seq, coalesce(j.cancel_requested_at, j.finished_at),
        :is_replay AND EXISTS (SELECT 1 FROM children WHERE parent = j.parent AND child = j.seq AND is_automatic)
    FROM json_each(:ids) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.value CROSS JOIN specs AS s ON s.id = j.spec_id
    WHERE j.has_dependents = 1 AND +j.state = 'cancelled' AND (:is_replay OR s.body ->> '$.workflow')
    UNION
    SELECT c.seq, (SELECT body ->> '$.workflow' FROM specs WHERE id = c.spec_id), p.root, p.since, p.is_automatic
    FROM submitters AS p CROSS JOIN children AS k ON k.parent = p.seq CROSS JOIN jobs AS c ON c.seq = k.child
    WHERE c.has_dependents = 1 AND (+c.state IN ('completed', 'failed') OR p.is_workflow IS NULL AND c.error ->> 'type' = 'ParentCancelled')
    UNION
    SELECT k.parent, NULL, p.root, p.since, p.is_automatic FROM submitters AS p CROSS JOIN children AS k ON k.ancestor = p.seq
)
SELECT p.root, c.id
FROM submitters AS p CROSS JOIN jobs AS c INDEXED BY jobs_failed_children ON c.parent = p.seq
WHERE p.is_workflow IS NULL AND c.parent IS NOT NULL AND c.state IN ('failed', 'cancelled')
    AND c.error ->> 'type' = 'ParentCancelled' AND c.cancel_requested_at >= p.since
    AND NOT (p.is_automatic AND EXISTS (SELECT 1 FROM stopped_children AS s WHERE s.parent = c.parent AND s.child = c.seq))
ORDER BY p.root, c.seq LIMIT :limit;
