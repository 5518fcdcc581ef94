-- name: find_key_holders
-- Jobs that hold these keys.
-- quick
SELECT h.unique_key, h.id, h.state
FROM json_each(:keys) AS wanted CROSS JOIN jobs AS h ON h.namespace = :namespace AND h.unique_key = wanted.value;

-- list: wanted
-- The jobs :ids, each as `j`.
FROM json_each(:ids) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.value

-- name: find_retried_keys
-- Those of the jobs :ids whose retry would take a key, newest first: id, key, and the id and state of the key's holder, if any.
SELECT j.id, r.key, h.id, h.state {wanted}
CROSS JOIN released_keys AS r ON r.job = j.seq
LEFT JOIN jobs AS h ON h.namespace = j.namespace AND h.unique_key = r.key AND (h.unique_until <= :now) IS NOT 1
WHERE +j.state IN ('failed', 'cancelled') AND (j.unique_until <= :now) IS NOT 1
ORDER BY j.seq DESC;

-- name: find_excluded_by_same_key
-- The jobs that the outcome of one of the jobs :ids excludes, also through other jobs and maps, and that had the same key as that job.
WITH RECURSIVE downstream (seq, key, is_excluded) AS (
    SELECT j.seq, r.key, 0 {wanted} CROSS JOIN released_keys AS r ON r.job = j.seq
    UNION
    SELECT d.child, a.key, 1
    FROM downstream AS a LEFT JOIN jobs AS p ON p.seq = a.seq LEFT JOIN awaited_batches AS w ON w.seq = -a.seq
    CROSS JOIN dependencies AS d ON d.parent = a.seq
    WHERE coalesce(p.state, w.state) IN ('failed', 'cancelled') AND d.condition NOT IN ('ended', coalesce(p.state, w.state))
    UNION
    SELECT -w.seq, a.key, 1
    FROM downstream AS a CROSS JOIN jobs AS j ON j.seq = a.seq
    CROSS JOIN awaited_batches AS w ON w.namespace = j.namespace AND w.batch = j.batch
    LIMIT :limit
)
SELECT j.id FROM downstream AS a CROSS JOIN released_keys AS r ON r.job = a.seq CROSS JOIN jobs AS j ON j.seq = a.seq
WHERE a.is_excluded AND r.key = a.key;

-- name: free_retried_keys
-- Before the jobs :ids are retried: the keys that they had are free again if the holder's time is over.
UPDATE jobs SET unique_key = NULL WHERE seq IN (
    SELECT h.seq {wanted}
    CROSS JOIN released_keys AS r ON r.job = j.seq CROSS JOIN jobs AS h ON h.namespace = j.namespace AND h.unique_key = r.key
    WHERE h.unique_until <= :now
);

-- name: find_own_keys
-- Those of the jobs :ids that are unfinished and hold a key while they run, or have passed it on: id, key, and whether they hold it.
SELECT j.id, coalesce(j.unique_key, r.key), j.unique_key IS NOT NULL {wanted}
LEFT JOIN released_keys AS r ON r.job = j.seq
WHERE j.finished_at IS NULL AND coalesce(j.unique_key, r.key) IS NOT NULL AND (j.unique_scope = 'active' OR j.unique_until > :now);
