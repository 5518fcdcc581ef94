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
