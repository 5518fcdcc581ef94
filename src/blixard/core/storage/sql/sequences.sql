-- name: find_sequence_head
-- The id and state of the first job in a job's sequence, and the number of places ahead of that job, up to :limit. No row if there are none.
SELECT h.id, h.state, (
    SELECT count(*) FROM (
        SELECT DISTINCT place FROM sequence_places WHERE namespace = own.namespace AND key = own.key AND place < own.place LIMIT :limit
    )
)
FROM jobs AS j CROSS JOIN sequence_places AS own INDEXED BY sequence_places_by_job ON own.job = j.seq AND NOT own.is_inherited
CROSS JOIN jobs AS h ON h.seq = (
    SELECT job FROM sequence_places WHERE namespace = own.namespace AND key = own.key AND place < own.place ORDER BY place, job LIMIT 1
)
WHERE j.namespace = :namespace AND j.id = :id;

-- name: find_workflow_with_sequence
-- The job :id or one of its ancestors that is a workflow and has a place in one of the sequences :keys: its id, and the key.
-- A workflow with running descendants is at the head, so the search ends at the oldest head, however long a chain of jobs is.
-- It also passes through nested workflows, since a user can retry one of those while the workflow above it waits for its turn.
WITH RECURSIVE oldest (seq) AS MATERIALIZED (
    SELECT min((SELECT job FROM sequence_places WHERE namespace = :namespace AND key = wanted.value ORDER BY place, job LIMIT 1))
    FROM json_each(:keys) AS wanted
), line (seq, id, spec_id, parent) AS (
    SELECT seq, id, spec_id, parent FROM jobs WHERE namespace = :namespace AND id = :id
    UNION ALL
    SELECT p.seq, p.id, p.spec_id, p.parent FROM line CROSS JOIN jobs AS p ON p.seq = line.parent
    WHERE line.parent >= (SELECT seq FROM oldest) OR (SELECT body ->> '$.workflow' FROM specs WHERE specs.id = p.spec_id)
)
SELECT line.id, own.key FROM line CROSS JOIN sequence_places AS own INDEXED BY sequence_places_by_job ON own.job = line.seq
WHERE +own.key IN (SELECT value FROM json_each(:keys)) AND (SELECT body ->> '$.workflow' FROM specs WHERE specs.id = line.spec_id)
LIMIT 1;

-- name: list_borrower_changes
-- How place_borrowers must change: each job with its class, or with NULL if it no longer borrows.
-- The search starts at the children of the workflows that hold places, and follows descendants, open dependencies, the jobs of batches,
-- which have negative numbers, and earlier places in sequences. Only a sequence leads out of a workflow.
-- Each class keeps its :most next jobs, because a claim reads them all.
-- local
WITH RECURSIVE awaited (seq) AS (
    SELECT c.seq
    FROM held_places AS held CROSS JOIN limit_keys AS k ON k.id = held.key_id CROSS JOIN limits AS l ON l.id = k.limit_id
    CROSS JOIN jobs AS c INDEXED BY jobs_living_children ON c.parent = held.seq AND c.parent IS NOT NULL AND c.finished_at IS NULL
    WHERE l.concurrency IS NOT NULL AND EXISTS (SELECT 1 FROM sequence_places WHERE namespace = l.namespace) AND c.has_dependents = 1
    UNION
    SELECT c.seq FROM awaited AS a CROSS JOIN jobs AS p ON p.seq = a.seq
    CROSS JOIN jobs AS c INDEXED BY jobs_living_children ON c.parent = p.seq AND c.parent IS NOT NULL AND c.finished_at IS NULL
    WHERE c.has_dependents = 1 AND (p.parent IS NOT NULL OR EXISTS (SELECT 1 FROM workflow_classes WHERE id = p.class_id))
    UNION
    SELECT d.parent FROM awaited AS a CROSS JOIN dependencies AS d INDEXED BY dependencies_by_child ON d.child = a.seq
    WHERE d.parent_state IS NULL AND d.attempt IS NULL
    UNION
    SELECT j.seq FROM awaited AS a CROSS JOIN awaited_batches AS w ON w.seq = -a.seq
    CROSS JOIN jobs AS j ON j.namespace = w.namespace AND j.id >= w.batch || '.' AND j.id < w.batch || '/' AND j.batch = w.batch
    WHERE j.finished_at IS NULL
    UNION
    SELECT ahead.job FROM awaited AS a CROSS JOIN sequence_places AS own INDEXED BY sequence_places_by_job ON own.job = a.seq
    CROSS JOIN sequence_places AS ahead ON ahead.namespace = own.namespace AND ahead.key = own.key AND ahead.place = (
        SELECT max(place) FROM sequence_places WHERE namespace = own.namespace AND key = own.key AND place < own.place
    )
), wanted (job, class_id) AS MATERIALIZED (
    SELECT seq, class_id FROM (
        SELECT j.seq, j.class_id, row_number() OVER (PARTITION BY j.class_id ORDER BY j.is_ready DESC, j.seq) AS nth
        FROM awaited AS a CROSS JOIN jobs AS j ON j.seq = a.seq
        WHERE j.parent IS NULL AND j.finished_at IS NULL AND EXISTS (SELECT 1 FROM class_limits WHERE class_id = j.class_id)
    ) WHERE nth <= :most
)
SELECT job, class_id FROM wanted
EXCEPT SELECT job, class_id FROM place_borrowers
UNION ALL SELECT job, NULL FROM place_borrowers WHERE job NOT IN (SELECT job FROM wanted)
LIMIT :limit;

-- name: add_borrowers
-- Store those of the :changes [[job, class], …] that have a class.
INSERT INTO place_borrowers (job, class_id) SELECT value ->> 0, value ->> 1 FROM json_each(:changes) WHERE value ->> 1 IS NOT NULL
ON CONFLICT (job) DO UPDATE SET class_id = excluded.class_id;

-- name: delete_borrowers
-- Delete those of the :changes [[job, class], …] that have no class.
DELETE FROM place_borrowers WHERE job IN (SELECT value ->> 0 FROM json_each(:changes) WHERE value ->> 1 IS NULL);

-- list: retry_cycles
-- `cycle` has the jobs among :ids that would wait for themselves if all were reopened, each with a job or batch that waits for it.
-- Reopened jobs go to the end of their sequences by age. Among themselves, newer ones wait for older ones, which forms no cycle. So each
-- cycle has an `entry`: an unfinished or older dependent, directly or through a batch, or a workflow that waits for its child.
-- `waiting` has everything that waits for an entry. A job that can wait for nothing needs no search.
WITH RECURSIVE retried AS MATERIALIZED (
    SELECT j.seq AS r_seq, j.after ->> '$[0][3]' AS r_key, j.parent AS r_parent, j.batch AS r_batch
    FROM json_each(:ids) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.value
    WHERE +j.state IN ('failed', 'cancelled') AND (
        EXISTS (SELECT 1 FROM dependencies WHERE child = j.seq AND parent_state IS NOT 'completed')
        OR EXISTS (SELECT 1 FROM jobs WHERE parent = j.seq AND parent IS NOT NULL AND finished_at IS NULL)
    )
), line AS MATERIALIZED (
    SELECT r_seq AS l_seq, r_key AS l_key, lag(r_seq) OVER (PARTITION BY r_key ORDER BY r_seq) AS l_previous FROM retried WHERE r_key IS NOT NULL
), entry (origin, job) AS MATERIALIZED (
    SELECT -w.seq, r_seq FROM retried CROSS JOIN awaited_batches AS w ON w.namespace = :namespace AND w.batch = r_batch
    WHERE EXISTS (SELECT 1 FROM dependencies WHERE parent = -w.seq AND parent_state IS NULL)
        OR EXISTS (SELECT 1 FROM dependencies WHERE parent = -w.seq AND child < r_seq)
    UNION ALL
    SELECT p.seq, r_seq FROM retried CROSS JOIN jobs AS p ON p.seq = r_parent WHERE {is_waiting_workflow}
    UNION ALL
    SELECT d.child, r_seq FROM retried CROSS JOIN dependencies AS d ON d.parent = r_seq CROSS JOIN jobs AS c ON c.seq = d.child
    WHERE d.parent_state IS NULL AND d.attempt IS NULL AND c.finished_at IS NULL
), waiting (origin, seq) AS (
    SELECT origin, origin FROM entry
    UNION
    SELECT a.origin, c.seq FROM waiting AS a CROSS JOIN dependencies AS d ON d.parent = a.seq CROSS JOIN jobs AS c ON c.seq = d.child
    WHERE d.attempt IS NULL AND iif(c.finished_at IS NULL, d.parent_state IS NULL, c.seq IN (SELECT r_seq FROM retried))
    UNION
    SELECT a.origin, -w.seq FROM waiting AS a CROSS JOIN jobs AS j ON j.seq = a.seq
    CROSS JOIN awaited_batches AS w ON w.namespace = j.namespace AND w.batch = j.batch
    UNION
    SELECT a.origin, p.seq FROM waiting AS a CROSS JOIN jobs AS j ON j.seq = a.seq CROSS JOIN jobs AS p ON p.seq = j.parent
    WHERE {is_waiting_workflow}
    UNION
    SELECT a.origin, coalesce((
        SELECT job FROM sequence_places WHERE namespace = own.namespace AND key = own.key AND place > own.place AND NOT is_inherited
        ORDER BY place LIMIT 1
    ), (SELECT l_seq FROM line WHERE l_key = own.key AND l_previous IS NULL))
    FROM waiting AS a CROSS JOIN sequence_places AS own INDEXED BY sequence_places_by_job ON own.job = a.seq
    UNION
    SELECT a.origin, l_seq FROM waiting AS a CROSS JOIN line ON l_previous = a.seq
), cycle (origin, job) AS (
    SELECT origin, job FROM entry INTERSECT SELECT origin, seq FROM waiting
)

-- list: is_waiting_workflow
-- Whether the job `p` is a workflow that is unfinished or among the `retried`, and so cannot complete before its children.
(p.finished_at IS NULL OR p.seq IN (SELECT r_seq FROM retried)) AND (SELECT body ->> '$.workflow' FROM specs WHERE id = p.spec_id)

-- name: find_retry_cycles
-- The id of each job whose retry would create a cycle, and that of a job or batch in the cycle that waits for it.
{retry_cycles}
SELECT j.id, coalesce((SELECT id FROM jobs WHERE seq = origin), (SELECT batch FROM awaited_batches WHERE seq = -origin))
FROM cycle CROSS JOIN jobs AS j ON j.seq = cycle.job ORDER BY j.seq;

-- name: require_no_retry_cycle
-- Abort the transaction, by violating a constraint, if a retry of the jobs :ids would create a cycle.
{retry_cycles}
INSERT INTO sequence_places (namespace, key, place, job) SELECT :namespace, NULL, 0, job FROM cycle;
