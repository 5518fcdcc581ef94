-- name: list_logs_of_events
-- The logs of the attempts that ended in a range of events, and their jobs' input. Only a completed or failed attempt reports whether it had output.
-- local
WITH ended AS MATERIALIZED (
    SELECT j.namespace, j.id, j.spec_id, a.attempt,
        a.error ->> '$.output' > 0 OR a.outcome NOT IN ('completed', 'failed') AS may_have_output
    FROM events AS e CROSS JOIN attempts AS a ON a.job = e.job AND a.attempt = e.attempt CROSS JOIN jobs AS j ON j.seq = e.job
    WHERE e.seq > :after AND e.seq <= :last AND e.type NOT IN ('submitted', 'claimed', 'started', 'progress')
        AND (a.outcome <> 'released' OR a.started_at IS NOT NULL)
)
SELECT namespace, id, attempt FROM ended WHERE may_have_output
UNION
SELECT ended.namespace, ended.id, :input_log FROM ended CROSS JOIN specs AS s ON s.id = ended.spec_id WHERE s.body ->> '$.stdin';

-- name: list_blobs_of_events
-- The blobs of the jobs and persistent sandboxes that changed in a range of events.
-- local
WITH changed AS MATERIALIZED (
    SELECT j.namespace, j.id, j.seq, j.spec_id, e.attempt FROM events AS e CROSS JOIN jobs AS j ON j.seq = e.job
    WHERE e.seq > :after AND e.seq <= :last AND e.type NOT IN ('claimed', 'started')
), owners (namespace, owner) AS (
    SELECT namespace, 'job:' || id FROM changed
    UNION SELECT namespace, 'spec:' || spec_id FROM changed
    UNION SELECT namespace, 'steps:' || seq FROM changed
    UNION SELECT namespace, 'checkpoint:' || seq FROM changed
    UNION SELECT namespace, 'artifacts:' || seq || ':' || attempt FROM changed
    UNION SELECT namespace, 'sandbox:' || job_id FROM events WHERE seq > :after AND seq <= :last AND job = 0
)
SELECT DISTINCT r.digest FROM owners CROSS JOIN blob_refs AS r ON r.namespace = owners.namespace AND r.owner = owners.owner;

-- name: find_known_logs
-- The positions of the unpruned logs whose jobs exist; :keys is [[namespace, job id, attempt], …]. The leader answers, since the other logs are deleted.
SELECT wanted.key FROM json_each(:keys) AS wanted CROSS JOIN jobs AS j ON j.namespace = wanted.value ->> 0 AND j.id = wanted.value ->> 1
WHERE wanted.value ->> 2 NOT BETWEEN 1 AND j.pruned_logs;
