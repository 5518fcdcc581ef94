-- name: list_namespaces
-- All namespaces with their unfinished jobs. `default` exists without a row, too.
-- local
SELECT name, created_at, closed_at, is_restricted, grants, coalesce(unfinished, 0) FROM (
    SELECT name, created_at, closed_at, is_restricted, grants FROM namespaces
    UNION ALL SELECT 'default', 0, NULL, 0, '{}' WHERE NOT EXISTS (SELECT 1 FROM namespaces WHERE name = 'default')
) AS namespaces LEFT JOIN (
    SELECT namespace, sum(n) AS unfinished FROM queue_counts WHERE state NOT IN ('completed', 'failed', 'cancelled') GROUP BY namespace
) ON namespace = name ORDER BY name;

-- name: list_open_namespaces
-- Names for the switcher of the dashboard.
-- quick
-- local
SELECT name FROM namespaces WHERE name <> 'default' AND closed_at IS NULL ORDER BY name;

-- name: find_namespace
-- One namespace.
-- quick
SELECT name, created_at, closed_at, is_restricted, grants, 0 FROM namespaces WHERE name = :name;

-- name: list_demanding_specs
-- Specs with isolation minimal, grants or an image, and how many jobs anybody's workers may take that were submitted with them since :since.
-- local
SELECT s.id, s.body, count(j.seq), count(j.seq) - count(j.finished_at)
FROM (
    SELECT id, body, class_id FROM specs
    WHERE id > :after AND +namespace = :name AND (body ->> '$.requirements.isolation' = 'minimal' OR coalesce(body ->> '$.grants', body ->> '$.image') IS NOT NULL)
    ORDER BY id LIMIT :limit
) AS s
JOIN placement_classes AS c ON c.id = s.class_id
LEFT JOIN jobs AS j ON j.spec_id = s.id AND j.created_at >= :since AND c.submitter = ''
GROUP BY s.id ORDER BY s.id;

-- name: add_namespace
-- Add a namespace unless there are too many; a repetition changes nothing.
INSERT INTO namespaces (name, created_at, is_restricted, grants)
SELECT :name, :now, 1, '{}' WHERE (SELECT count(*) FROM namespaces) < :most
ON CONFLICT (name) DO NOTHING
RETURNING name;

-- name: set_namespace
-- Change what the jobs of a namespace may use. `default` gets its row by this.
INSERT INTO namespaces (name, created_at, is_restricted, grants, is_unrestricted)
SELECT :name, :now, :is_restricted, :grants, :is_unrestricted WHERE :name = 'default' OR EXISTS (SELECT 1 FROM namespaces WHERE name = :name AND closed_at IS NULL)
ON CONFLICT (name) DO UPDATE SET is_restricted = excluded.is_restricted, grants = excluded.grants,
    is_unrestricted = (is_unrestricted OR excluded.is_unrestricted) AND NOT excluded.is_restricted
RETURNING name;

-- name: find_guarded_default
-- The grants of `default`, if another namespace exists and no owner has restricted or unrestricted it.
-- quick
SELECT coalesce((SELECT grants FROM namespaces WHERE name = 'default'), '{}')
WHERE EXISTS (SELECT 1 FROM namespaces WHERE name <> 'default')
    AND NOT EXISTS (SELECT 1 FROM namespaces WHERE name = 'default' AND (is_restricted OR is_unrestricted));

-- name: close_namespace
-- Close a namespace before its things are removed.
UPDATE namespaces SET closed_at = coalesce(closed_at, :now) WHERE name = :name RETURNING name;

-- name: delete_tokens_of_namespace
-- Nobody enters a closed namespace.
DELETE FROM tokens WHERE namespace = :name RETURNING id;

-- name: delete_events_of_namespace
-- Its oldest events, but for the store's newest, so that positions are never given twice. A later namespace of the same name must not read them.
DELETE FROM events WHERE seq IN (
    SELECT seq FROM events INDEXED BY events_of_namespaces WHERE namespace = :name AND namespace <> 'default' AND seq < (SELECT max(seq) FROM events)
    ORDER BY seq LIMIT :limit
)
RETURNING seq;

-- name: delete_schedules_of_namespace
-- Its schedules.
DELETE FROM schedules WHERE namespace = :name;

-- name: delete_triggers_of_namespace
-- Its triggers.
DELETE FROM triggers WHERE namespace = :name;

-- name: delete_secrets_of_namespace
-- Its secrets.
DELETE FROM secrets WHERE namespace = :name;

-- name: delete_webhooks_of_namespace
-- Its webhooks.
DELETE FROM webhooks WHERE namespace = :name;

-- name: delete_limits_of_namespace
-- Its limits.
DELETE FROM limits WHERE namespace = :name;

-- name: reset_shares_of_namespace
-- Its shares stay as long as their classes, and a new queue's virtual time starts at zero.
UPDATE shares SET served = 0 WHERE namespace = :name AND served > 0;

-- name: delete_queues_of_namespace
-- Its queues.
DELETE FROM queues WHERE namespace = :name;

-- name: delete_batches_of_namespace
-- Its batches, whose jobs are gone.
DELETE FROM batches WHERE namespace = :name;

-- name: delete_specs_of_namespace
-- Its specs, and with them the references to its code.
DELETE FROM specs WHERE namespace = :name;

-- name: delete_job_problems_of_namespace
-- Its problems.
DELETE FROM job_problems WHERE namespace = :name;

-- name: delete_history_series_of_namespace
-- Its history.
DELETE FROM history_series WHERE namespace = :name;

-- name: delete_uploads_of_namespace
-- Its sent content.
DELETE FROM uploads WHERE namespace = :name;

-- name: delete_namespace
-- Free the name.
DELETE FROM namespaces WHERE name = :name RETURNING name;

-- name: note_upload
-- Note that a namespace has this content.
INSERT INTO uploads (namespace, digest, at) SELECT :namespace, d.value, :now FROM json_each(:digests) AS d WHERE true
ON CONFLICT (digest, namespace) DO UPDATE SET at = excluded.at
RETURNING digest;

-- name: has_namespaces
-- Whether there is any namespace but `default`.
-- quick
SELECT EXISTS (SELECT 1 FROM namespaces WHERE name <> 'default');

-- name: find_foreign_blobs
-- Those of the given digests whose content a namespace has neither sent nor got from its jobs. What nobody has claimed belongs to `default`, which
-- notes its own only while there are other namespaces. Rows of no namespace keep all that a rescue has saved.
-- quick
SELECT d.value FROM json_each(:digests) AS d
WHERE NOT EXISTS (SELECT 1 FROM blob_refs AS r WHERE r.digest = d.value AND r.namespace = :namespace)
    AND NOT EXISTS (SELECT 1 FROM uploads AS u WHERE u.digest = d.value AND u.namespace = :namespace)
    AND (
        :namespace <> 'default'
        OR EXISTS (SELECT 1 FROM blob_refs AS r WHERE r.digest = d.value AND r.namespace NOT IN ('default', ''))
        OR EXISTS (SELECT 1 FROM uploads AS u WHERE u.digest = d.value)
    );

-- name: delete_old_uploads
-- Forget content that no job has named in time. It is removed, too, if nobody else has it.
DELETE FROM uploads WHERE (digest, namespace) IN (SELECT * FROM (
    SELECT digest, namespace FROM uploads WHERE at < :before ORDER BY at LIMIT :limit
))
RETURNING digest;
