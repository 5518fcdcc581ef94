-- list: is_held
-- Whether the session holds the attempt `ref`, which is [namespace, id, attempt], of the row of `jobs`.
jobs.namespace = ref ->> 0 AND jobs.id = ref ->> 1 AND jobs.attempt = ref ->> 2
    AND +jobs.session = :session AND +jobs.state IN ('claimed', 'in_progress')
    AND EXISTS (SELECT 1 FROM sessions WHERE sessions.id = :session AND sessions.state IN ('online', 'draining'))

-- name: change_streams
-- Apply :changes, which is [[ref, number, kind, owner, position, items, around], …], in order, to the attempts that the session holds.
INSERT INTO change_stream
SELECT jobs.seq, jobs.attempt, change ->> 1, change ->> 2, change ->> 3, change ->> 4, change ->> 5, change ->> 6, :most_values, :most_bytes
FROM (SELECT key, value AS change, value ->> 0 AS ref FROM json_each(:changes)) CROSS JOIN jobs WHERE {is_held} ORDER BY key;

-- name: check_streams
-- The indexes of the attempts in :refs that the session holds, and whether each has met a limit of its stream.
-- local
SELECT key, EXISTS (SELECT 1 FROM job_streams AS s WHERE s.job = jobs.seq AND s.attempt = jobs.attempt AND s.is_full)
FROM (SELECT key, value AS ref FROM json_each(:refs)) CROSS JOIN jobs WHERE {is_held};

-- name: read_stream
-- From one snapshot: a row with the last number, the last withdrawal, whether a reader at :after must restart, and the last value,
-- followed by the number, JSON and types of the next values. The last of them begins within :bytes of the first.
WITH stream AS (SELECT s.* FROM jobs CROSS JOIN job_streams AS s ON s.job = jobs.seq WHERE jobs.namespace = :namespace AND jobs.id = :id)
SELECT 0, last, coalesce((SELECT max(w.seq) FROM stream_withdrawals AS w WHERE w.job = stream.job), 0),
    (:after > 0 AND :after < trimmed_to) OR EXISTS (
        SELECT 1 FROM stream_withdrawals AS w WHERE w.job = stream.job AND w.seq > max(:after, :since) AND w.first <= :after
    ),
    (SELECT max(e.seq) FROM stream_entries AS e WHERE e.job = stream.job)
FROM stream
UNION ALL
SELECT e.seq, e.value, e.types, NULL, NULL FROM stream CROSS JOIN stream_entries AS e ON e.job = stream.job
WHERE e.seq IN (
    SELECT seq FROM (
        SELECT n.seq, n.total - n.size AS start FROM stream_entries AS n
        WHERE n.job = (SELECT job FROM stream) AND n.seq > :after ORDER BY n.seq LIMIT :limit
    )
    WHERE start < :bytes + (
        SELECT f.total - f.size FROM stream_entries AS f WHERE f.job = (SELECT job FROM stream) AND f.seq > :after ORDER BY f.seq LIMIT 1
    )
)
ORDER BY 1;

-- name: count_yielded_values
-- The number of a job's own values, if it has a checkpoint and has only yielded.
SELECT max(e.position) + 1
FROM jobs CROSS JOIN job_checkpoints AS c ON c.job = jobs.seq CROSS JOIN job_streams AS s ON s.job = jobs.seq
CROSS JOIN stream_entries AS e INDEXED BY stream_entries_by_owner ON e.job = jobs.seq AND e.owner = ''
WHERE jobs.namespace = :namespace AND jobs.id = :id AND NOT s.has_emitted;

-- name: find_advanced_streams
-- :readers is [[namespace, id, attempt, position], …]. The indexes of those whose stream goes further, or whose attempt is not running.
-- local
SELECT wanted.key FROM json_each(:readers) AS wanted
WHERE NOT EXISTS (
    SELECT 1 FROM jobs
    WHERE jobs.namespace = wanted.value ->> 0 AND jobs.id = wanted.value ->> 1 AND jobs.attempt = wanted.value ->> 2
        AND +jobs.state IN ('claimed', 'in_progress')
        AND NOT EXISTS (SELECT 1 FROM job_streams AS s WHERE s.job = jobs.seq AND s.last > wanted.value ->> 3)
);

-- name: list_last_stream_values
-- The last :limit values of a job's stream, newest first, each cut to :length characters.
-- local
SELECT substr(e.value, 1, :length) FROM jobs CROSS JOIN stream_entries AS e ON e.job = jobs.seq AND e.seq > 0
WHERE jobs.namespace = :namespace AND jobs.id = :id ORDER BY e.seq DESC LIMIT :limit;
