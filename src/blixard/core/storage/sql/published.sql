-- name: put_published_value
-- Store the value of a key, if the session holds the attempt and there is room. The value of a later call stays.
INSERT INTO published_values (job, key, attempt, number, size, mark, types, value)
SELECT jobs.seq, :key, jobs.attempt, :number, :size, :mark, :types, :value FROM jobs
LEFT JOIN published_totals AS t ON t.job = jobs.seq
LEFT JOIN published_values AS old ON old.job = jobs.seq AND old.key = :key
WHERE jobs.namespace = :namespace AND jobs.id = :id AND jobs.attempt = :attempt
    AND +jobs.session = :session AND +jobs.state IN ('claimed', 'in_progress')
    AND EXISTS (SELECT 1 FROM sessions WHERE sessions.id = :session AND sessions.state IN ('online', 'draining'))
    AND coalesce(t.keys, 0) + (old.key IS NULL) <= :max_keys
    AND coalesce(t.size, 0) - coalesce(old.size, 0) + :size <= :max_bytes
ORDER BY jobs.seq
ON CONFLICT (job, key) DO UPDATE SET
    attempt = excluded.attempt, number = excluded.number, size = excluded.size, mark = excluded.mark, types = excluded.types,
    value = excluded.value
WHERE (excluded.attempt, excluded.number) > (attempt, number)
RETURNING number;

-- name: measure_published_values
-- The number of a job's keys, the size of the other keys' values, and the call that has stored this key.
-- quick
SELECT coalesce(t.keys, 0), coalesce(t.size, 0) - coalesce(v.size, 0), v.attempt, v.number FROM jobs
LEFT JOIN published_totals AS t ON t.job = jobs.seq
LEFT JOIN published_values AS v ON v.job = jobs.seq AND v.key = :key
WHERE jobs.namespace = :namespace AND jobs.id = :id;

-- name: list_publication_marks
-- The marks of a page of a job's keys. Those from before its latest continuation are NULL.
SELECT v.key, iif(v.attempt > jobs.continued_after, v.mark, NULL)
FROM jobs CROSS JOIN published_values AS v ON v.job = jobs.seq AND v.key > :after
WHERE jobs.namespace = :namespace AND jobs.id = :id ORDER BY v.key LIMIT :limit;

-- name: find_published_value
-- The value of one key of a job.
-- quick
SELECT v.key, v.value, v.types FROM jobs CROSS JOIN published_values AS v ON v.job = jobs.seq AND v.key = :key
WHERE jobs.namespace = :namespace AND jobs.id = :id;

-- name: list_published_values
-- A page of a job's values, in the order of their keys.
SELECT v.key, v.value, v.types FROM jobs CROSS JOIN published_values AS v ON v.job = jobs.seq AND v.key > :after
WHERE jobs.namespace = :namespace AND jobs.id = :id ORDER BY v.key LIMIT :limit;

-- name: find_published_keys
-- :readers is [[namespace, id, key], …]. The indexes of those whose job has that key, or is not running.
-- local
SELECT wanted.key FROM json_each(:readers) AS wanted
WHERE NOT EXISTS (
    SELECT 1 FROM jobs
    WHERE jobs.namespace = wanted.value ->> 0 AND jobs.id = wanted.value ->> 1 AND +jobs.state IN ('claimed', 'in_progress')
        AND NOT EXISTS (SELECT 1 FROM published_values AS v WHERE v.job = jobs.seq AND v.key = wanted.value ->> 2)
);
