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
