-- name: promote_jobs
-- Make due jobs ready to be claimed, oldest first.
UPDATE jobs SET is_ready = 1, updated_at = :now
WHERE seq IN (
    SELECT seq FROM jobs WHERE state = 'pending' AND is_ready = 0 AND run_at <= :now ORDER BY run_at, seq LIMIT :limit
) AND state = 'pending'
RETURNING class_id;

-- name: next_run_at
-- When the next job falls due.
-- quick
-- local
SELECT min(run_at) FROM jobs WHERE state = 'pending' AND is_ready = 0;

-- name: give_up_waiting
-- End jobs that have waited too long, oldest first: for their first start (expired), or for another attempt (timed out).
UPDATE jobs SET
    state = 'failed', is_ready = 0, finished_at = :now, updated_at = :now, exit_code = NULL,
    outcome = iif(deadline <= :now, 'timed_out', 'expired'),
    error = iif(
        deadline <= :now,
        json_object('type', 'TotalTimedOut', 'message', 'did not finish within its total timeout', 'retryable', json('false'),
            'hint', 'increase total_timeout, or shorten the attempts'),
        json_object('type', 'Expired', 'message', 'not started within the time set by expires', 'retryable', json('false'),
            'hint', 'increase expires, or run `blixard why` on a similar pending job to find the cause')
    )
WHERE seq IN (
    SELECT seq FROM jobs INDEXED BY jobs_giving_up
    WHERE coalesce(expires_at, deadline) IS NOT NULL AND state IN ('pending', 'blocked')
        AND coalesce(min(expires_at, deadline), expires_at, deadline) <= :now
    ORDER BY coalesce(min(expires_at, deadline), expires_at, deadline), seq LIMIT :limit
) AND state IN ('pending', 'blocked')
RETURNING class_id;

-- name: next_giving_up
-- Time at which the next job expires.
-- quick
-- local
SELECT coalesce(min(expires_at, deadline), expires_at, deadline) FROM jobs INDEXED BY jobs_giving_up
WHERE coalesce(expires_at, deadline) IS NOT NULL AND state IN ('pending', 'blocked')
    AND coalesce(min(expires_at, deadline), expires_at, deadline) >= 0
ORDER BY coalesce(min(expires_at, deadline), expires_at, deadline) LIMIT 1;

-- name: delete_finished_jobs
-- Remove ended jobs past their retention, oldest first, except those whose end or result other jobs wait for; triggers remove their attempts and blob references.
-- What ended before :finished_since was looked at already.
-- A child stays as long as its workflow's history, because a retry would otherwise run it again.
DELETE FROM jobs WHERE seq IN (
    SELECT seq FROM jobs
    WHERE finished_at IS NOT NULL AND finished_at >= :finished_since AND finished_at < :finished_before AND state IN (SELECT value FROM json_each(:states))
        AND (unique_until IS NULL OR unique_key IS NULL OR unique_until <= :now)
        AND (has_dependents = 0 OR NOT EXISTS (
            SELECT 1 FROM dependencies AS d CROSS JOIN jobs AS c ON c.seq = d.child WHERE d.parent = jobs.seq AND c.finished_at IS NULL
        ))
        AND (batch IS NULL OR NOT EXISTS (
            SELECT 1 FROM awaited_batches AS w CROSS JOIN dependencies AS d ON d.parent = -w.seq CROSS JOIN jobs AS c ON c.seq = d.child
            WHERE w.namespace = jobs.namespace AND w.batch = jobs.batch AND c.finished_at IS NULL
        ))
        AND (parent IS NULL OR NOT EXISTS (
            SELECT 1 FROM jobs AS p CROSS JOIN specs AS s ON s.id = p.spec_id WHERE p.seq = jobs.parent AND s.body ->> '$.workflow'
                AND EXISTS (SELECT 1 FROM children WHERE parent = p.seq AND child = jobs.seq)
        ))
    ORDER BY finished_at, seq LIMIT :limit
)
RETURNING namespace, id, attempt, pruned_logs, finished_at;

-- name: delete_named_jobs
-- Remove those of the named jobs that have ended, except those whose end or result other jobs wait for.
-- A child stays while its workflow may still be replayed, unless the workflow or the whole namespace is removed too.
DELETE FROM jobs WHERE seq IN (
    SELECT j.seq FROM json_each(:ids) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.value
    WHERE j.finished_at IS NOT NULL
        AND (j.parent IS NULL OR NOT EXISTS (
            SELECT 1 FROM jobs AS p CROSS JOIN specs AS s ON s.id = p.spec_id
            WHERE p.seq = j.parent AND s.body ->> '$.workflow' AND p.state <> 'completed'
                AND EXISTS (SELECT 1 FROM children WHERE parent = p.seq AND child = j.seq)
                AND (p.finished_at IS NULL OR p.id NOT IN (SELECT value FROM json_each(:ids)))
                AND NOT EXISTS (SELECT 1 FROM namespaces WHERE name = :namespace AND closed_at IS NOT NULL)
        ))
        AND NOT EXISTS (SELECT 1 FROM dependencies AS d CROSS JOIN jobs AS c ON c.seq = d.child WHERE d.parent = j.seq AND c.finished_at IS NULL)
        AND (j.batch IS NULL OR NOT EXISTS (
            SELECT 1 FROM awaited_batches AS w CROSS JOIN dependencies AS d ON d.parent = -w.seq CROSS JOIN jobs AS c ON c.seq = d.child
            WHERE w.namespace = j.namespace AND w.batch = j.batch AND c.finished_at IS NULL
        ))
)
RETURNING namespace, id, attempt, pruned_logs;

-- name: list_old_logs
-- Workflows whose continuation has dropped attempts, each with the last log to delete now and the last one that is deleted.
SELECT j.namespace, j.id, min(h.prune_logs_to, j.pruned_logs + :logs), j.pruned_logs
FROM job_histories AS h INDEXED BY job_histories_with_old_logs CROSS JOIN jobs AS j ON j.seq = h.job
WHERE h.prune_logs_to IS NOT NULL AND h.job > 0 ORDER BY h.job LIMIT :limit;

-- name: record_pruned_logs
-- Record that a job's logs are deleted up to an attempt.
UPDATE jobs SET pruned_logs = max(pruned_logs, :attempt) WHERE namespace = :namespace AND id = :id AND continued_after > :attempt;

-- name: finish_pruning_logs
-- Stop listing a job once all its old logs are deleted.
UPDATE job_histories SET prune_logs_to = NULL
WHERE job = (SELECT seq FROM jobs WHERE namespace = :namespace AND id = :id) AND prune_logs_to <= :attempt;

-- name: delete_events
-- Remove those of the :limit oldest events that are past their retention: the others are not walked. The newest stays, so that positions are never given twice.
DELETE FROM events WHERE seq IN (
    SELECT seq FROM events WHERE seq < (SELECT max(seq) FROM events) ORDER BY seq LIMIT :limit
) AND at < :before
RETURNING seq;

-- name: count_expired_events
-- Count the events that precede the first one within its retention.
SELECT count(*) FROM events WHERE seq < coalesce(
    (SELECT seq FROM events WHERE seq > 0 AND at >= :before ORDER BY seq LIMIT 1), (SELECT max(seq) FROM events)
);

-- name: end_of_spec_stretch
-- The last of the next :limit specs; no row after the last one.
-- local
SELECT id FROM (SELECT id FROM specs WHERE id > :after_id ORDER BY id LIMIT :limit) ORDER BY id DESC LIMIT 1;

-- name: delete_unused_specs
-- Remove old specs without jobs within one stretch of ids.
DELETE FROM specs
WHERE id > :after_id AND id <= :last_id AND created_at < :before
    AND NOT EXISTS (SELECT 1 FROM jobs WHERE jobs.spec_id = specs.id)
RETURNING id;

-- name: end_of_class_stretch
-- The last of the next :limit placement classes; no row after the last one.
-- local
SELECT id FROM (SELECT id FROM placement_classes WHERE id > :after_id ORDER BY id LIMIT :limit) ORDER BY id DESC LIMIT 1;

-- name: delete_unused_classes
-- Remove old placement classes without specs within one stretch of ids.
DELETE FROM placement_classes
WHERE id > :after_id AND id <= :last_id AND created_at < :before
    AND NOT EXISTS (SELECT 1 FROM specs WHERE specs.class_id = placement_classes.id)
RETURNING id;

-- name: delete_counts_of_missing_classes
-- Remove the counters of deleted placement classes within one stretch of ids.
DELETE FROM class_counts
WHERE class_id > :after_id AND class_id <= :last_id
    AND NOT EXISTS (SELECT 1 FROM placement_classes WHERE id = class_counts.class_id);

-- name: end_of_share_stretch
-- The last of the next :limit shares; no row after the last one.
-- local
SELECT namespace, queue, key FROM (
    SELECT namespace, queue, key FROM shares WHERE (namespace, queue, key) > (:after_namespace, :after_queue, :after_key)
    ORDER BY namespace, queue, key LIMIT :limit
) ORDER BY namespace DESC, queue DESC, key DESC LIMIT 1;

-- name: delete_unused_shares
-- Remove shares that no placement class names, within one stretch.
DELETE FROM shares
WHERE (namespace, queue, key) > (:after_namespace, :after_queue, :after_key)
    AND (namespace, queue, key) <= (:last_namespace, :last_queue, :last_key)
    AND NOT EXISTS (
        SELECT 1 FROM placement_classes AS p WHERE p.namespace = shares.namespace AND p.queue = shares.queue AND p.share = shares.key
    )
RETURNING key;

-- name: end_of_limit_key_stretch
-- The last of the next :limit limit keys; no row after the last one.
-- local
SELECT id FROM (SELECT id FROM limit_keys WHERE id > :after_id ORDER BY id LIMIT :limit) ORDER BY id DESC LIMIT 1;

-- name: delete_unused_limit_keys
-- Remove keys whose bucket is full and that no placement class names, within one stretch of ids.
DELETE FROM limit_keys
WHERE id > :after_id AND id <= :last_id AND full_at <= :now
    AND NOT EXISTS (SELECT 1 FROM class_limits WHERE key_id = limit_keys.id)
RETURNING id;

-- name: delete_ended_sessions
-- Remove sessions that ended long ago and hold nothing.
DELETE FROM sessions WHERE id IN (
    SELECT id FROM sessions WHERE ended_at IS NOT NULL AND ended_at < :before
        AND NOT EXISTS (SELECT 1 FROM jobs WHERE jobs.session = sessions.id AND jobs.state IN ('claimed', 'in_progress'))
    ORDER BY ended_at, id LIMIT :limit
)
RETURNING id;

-- name: end_of_batch_stretch
-- The last of the next :limit batches behind one; none behind the last one.
SELECT namespace, id FROM (
    SELECT namespace, id FROM batches WHERE (namespace, id) > (:after_namespace, :after_id) ORDER BY namespace, id LIMIT :limit
) ORDER BY namespace DESC, id DESC LIMIT 1;

-- name: delete_empty_batches
-- Remove old batches without jobs within one stretch.
DELETE FROM batches
WHERE (namespace, id) > (:after_namespace, :after_id) AND (namespace, id) <= (:last_namespace, :last_id) AND created_at < :before
    AND NOT EXISTS (
        SELECT 1 FROM jobs WHERE jobs.namespace = batches.namespace AND jobs.id >= batches.id || '.' AND jobs.id < batches.id || '/'
    )
RETURNING id;

-- name: find_referenced_blobs
-- Those of the given digests that rows refer to.
SELECT DISTINCT r.digest FROM json_each(:digests) AS d JOIN blob_refs AS r ON r.digest = d.value;

-- name: list_overdrawn_limits
-- Rate limits with a bucket that would still be less than empty at :latest.
-- local
SELECT id FROM limits AS l
WHERE interval > 0 AND EXISTS (SELECT 1 FROM limit_keys WHERE limit_id = l.id AND full_at > :latest + l.burst * l.interval);

-- name: clamp_limit
-- Make those buckets of a limit exactly empty.
UPDATE limit_keys SET full_at = :now + l.burst * l.interval
FROM limits AS l WHERE l.id = :id AND limit_id = :id AND full_at > :now + l.burst * l.interval;

-- name: list_submission_buckets
-- Quotas whose submission bucket is not yet full at :latest.
-- local
SELECT namespace, amounts ->> 'submissions', full_at FROM quotas WHERE full_at > :latest;

-- name: clamp_submission_bucket
-- Let the submission bucket of a quota be full by :full_at.
UPDATE quotas SET full_at = min(full_at, :full_at) WHERE namespace = :namespace;

-- name: list_schedules_ahead
-- Active schedules that last fired or changed after :latest.
-- local
SELECT namespace, name FROM schedules WHERE next_at > :latest AND updated_at > :latest;
