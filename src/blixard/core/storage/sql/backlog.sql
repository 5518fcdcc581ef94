-- list: unready
-- The pending jobs that are held or not due.
FROM jobs INDEXED BY jobs_waiting_by_class WHERE state = 'pending' AND is_ready = 0

-- name: count_waiting_by_class
-- The classes with waiting jobs, as [[id, lane, queue, key, pending, blocked, claimable], …].
-- No counter has the claimable jobs. The other pending jobs are counted instead, unless the store has more than :few of them.
-- local
SELECT json_group_array(json_array(
    c.id, coalesce(c.lane, -c.id), c.queue, coalesce(nullif(c.share, ''), c.limits ->> '$[0][1]', ''), coalesce(p.n, 0), coalesce(b.n, 0),
    CASE
        WHEN NOT EXISTS (SELECT 1 {unready} AND class_id = c.id) THEN coalesce(p.n, 0)
        WHEN (SELECT 1 {unready} AND class_id > 0 LIMIT 1 OFFSET :few) IS NULL THEN p.n - (SELECT count(*) {unready} AND class_id = c.id)
        ELSE (SELECT count(*) FROM jobs INDEXED BY jobs_ready WHERE class_id = c.id AND is_ready = 1)
    END
))
FROM placement_classes AS c
LEFT JOIN class_counts AS p ON p.class_id = c.id AND p.state = 'pending'
LEFT JOIN class_counts AS b ON b.class_id = c.id AND b.state = 'blocked'
WHERE c.namespace = :namespace AND (p.n > 0 OR b.n > 0);

-- name: count_delayed_jobs
-- The classes of the next :limit jobs of all namespaces that wait for a time or an event: scheduled, suspended and retried ones.
-- The caller counts them, because GROUP BY would sort the jobs.
-- local
SELECT
    json_group_array(class_id) FILTER (WHERE outcome IS NULL),
    json_group_array(class_id) FILTER (WHERE outcome = 'suspended'),
    json_group_array(class_id) FILTER (WHERE outcome <> 'suspended')
FROM (
    SELECT class_id, iif(attempt = 0, NULL, outcome) AS outcome
    FROM jobs INDEXED BY jobs_delayed WHERE state = 'pending' AND is_ready = 0 AND held_by IS NULL AND run_at >= 0 LIMIT :limit
);

-- name: list_holding_pauses
-- The ids and names of a namespace's pauses, including those that are still releasing their jobs.
-- local
SELECT id, name FROM function_pauses WHERE namespace = :namespace ORDER BY name;

-- name: count_held_jobs
-- The classes of the newest :limit jobs that a pause has marked: those that are due, and those that have ended or sleep.
-- local
SELECT json_group_array(class_id) FILTER (WHERE is_due), json_group_array(class_id) FILTER (WHERE NOT is_due) FROM (
    SELECT class_id, state = 'pending' AND is_ready = 0 AND run_at <= :now AS is_due
    FROM jobs INDEXED BY jobs_held WHERE held_by = :pause ORDER BY seq DESC LIMIT :limit
);

-- name: find_next_of_class
-- The job of a class that a worker would claim next.
-- quick
-- local
SELECT id FROM jobs INDEXED BY jobs_ready WHERE class_id = :class_id AND is_ready = 1 ORDER BY run_at - priority * 600000000 LIMIT 1;
