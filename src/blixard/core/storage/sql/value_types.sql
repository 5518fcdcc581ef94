-- name: add_argument_types
-- After jobs are stored at :now or later: store their types, {id: types, …}. A job that existed keeps its own.
-- quick
INSERT INTO argument_types (job, types)
SELECT j.seq, wanted.value FROM json_each(:types) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.key
WHERE j.created_at >= :now AND j.attempt = 0
ORDER BY j.seq
ON CONFLICT DO NOTHING;

-- name: find_argument_types
-- The types of the arguments that a job was submitted with.
-- quick
SELECT t.types FROM jobs CROSS JOIN argument_types AS t ON t.job = jobs.seq WHERE jobs.namespace = :namespace AND jobs.id = :id;

-- name: add_result_types
-- Before attempts of the session complete: store the types of their results, [[namespace, id, attempt, types], …].
-- quick
-- silent
INSERT INTO result_types (job, attempt, types)
SELECT j.seq, j.attempt, report.value ->> 3 FROM json_each(:reports) AS report
CROSS JOIN jobs AS j ON j.namespace = report.value ->> 0 AND j.id = report.value ->> 1
WHERE j.attempt = report.value ->> 2 AND +j.session = :session AND +j.state IN ('claimed', 'in_progress')
ORDER BY j.seq
ON CONFLICT (job) DO UPDATE SET attempt = excluded.attempt, types = excluded.types;

-- name: list_typed_runs
-- Those of the jobs [id, …] whose replay a worker of 0.9 would get wrong: their histories have types or large results,
-- or a child has given or may give them types or the classes of its error.
SELECT j.id FROM json_each(:ids) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.value
WHERE EXISTS (SELECT 1 FROM steps WHERE job = j.seq AND (types IS NOT NULL OR counted_bytes > 1048576))
    OR EXISTS (SELECT 1 FROM job_signals WHERE job = j.seq AND name > '' AND types IS NOT NULL)
    OR EXISTS (SELECT 1 FROM workflow_classes WHERE id = j.class_id) AND EXISTS (
        SELECT 1 FROM children AS k CROSS JOIN jobs AS c ON c.seq = k.child
        WHERE k.parent = j.seq AND (SELECT age FROM run_ages WHERE job = c.seq) > 0
            AND (c.state <> 'completed' OR EXISTS (SELECT 1 FROM result_types WHERE job = c.seq))
    );

-- name: add_labelled_class
-- Store a copy of a placement class that also requires a label. The id comes back whether it is new or not.
INSERT INTO placement_classes (
    namespace, queue, worker_type, isolation, labels, cpus, memory_mb, submitter, is_open, created_at,
    limits, share, weight, sticky, prefers, resources
)
SELECT namespace, queue, worker_type, isolation, json_patch(labels, json_object(:label, 'yes')), cpus, memory_mb, submitter, is_open, :now,
    limits, share, weight, sticky, prefers, resources
FROM placement_classes WHERE id = :class_id
ON CONFLICT DO UPDATE SET created_at = excluded.created_at
RETURNING id;
