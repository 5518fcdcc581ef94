-- name: set_quota
-- Change the amounts that are named; null removes one. The namespace must exist.
INSERT INTO quotas (namespace, amounts, updated_at)
SELECT :namespace, json_patch('{}', :changes), :now
WHERE :namespace = 'default' OR EXISTS (SELECT 1 FROM namespaces WHERE name = :namespace AND closed_at IS NULL)
ON CONFLICT (namespace) DO UPDATE SET amounts = json_patch(amounts, :changes), updated_at = excluded.updated_at
RETURNING namespace;

-- name: find_submission_rate
-- The rate of submissions that a quota allows, if it has one.
SELECT amounts ->> 'submissions' FROM quotas WHERE namespace = :namespace AND amounts ->> 'submissions' IS NOT NULL;

-- name: rescale_quota
-- Before set_quota: pay off the submissions made at :old_rate, at most :burst, at the new rate if that is sooner.
UPDATE quotas SET full_at = :now + CAST(min(full_at - :now, min(:burst, (full_at - :now) * 1.0 / :old_interval) * :interval) AS INTEGER)
WHERE namespace = :namespace AND full_at > :now AND amounts ->> 'submissions' = :old_rate;

-- name: list_quota_holders
-- Running jobs of a namespace with their sizes, the longest lease first.
SELECT l.id, r.cpus, r.memory_mb FROM jobs AS l INDEXED BY jobs_leased CROSS JOIN placement_classes AS r ON r.id = l.class_id
WHERE l.state IN ('claimed', 'in_progress') AND l.session IN (SELECT id FROM sessions) AND l.namespace = :namespace
ORDER BY l.claimed_at, l.seq LIMIT :limit;

-- name: delete_quota_of_namespace
-- Its quota.
DELETE FROM quotas WHERE namespace = :name;

-- list: waiting
-- How many jobs of the namespace wait.
(SELECT coalesce(sum(n), 0) FROM queue_counts WHERE namespace = :namespace AND state IN ('pending', 'blocked'))

-- name: charge_quota
-- In the commit that has added :count jobs with :bytes: undo it if too many wait now or were submitted, or too much is stored. One is paid off
-- each :interval (0: any rate).
UPDATE quotas SET
    full_at = iif(:interval > 0, max(full_at, :now) + :count * :interval, full_at),
    stored = stored + :bytes,
    exceeded = CASE
        WHEN (amounts ->> 'waiting') < {waiting} THEN 'waiting'
        WHEN :interval > 0 AND max(full_at, :now) + :count * :interval > :now + :burst * :interval THEN 'submissions'
        WHEN (amounts ->> 'storage_mb') * 1048576 < stored + :bytes THEN 'storage'
    END
WHERE namespace = :namespace;

-- name: find_charges
-- How many jobs of a namespace wait, when those that were submitted are paid off, and how many bytes are stored.
SELECT {waiting}, full_at, stored FROM quotas WHERE namespace = :namespace;

-- list: contents
-- Digests of the content that a namespace has.
SELECT digest FROM blob_refs WHERE namespace = :namespace UNION SELECT digest FROM uploads WHERE namespace = :namespace

-- name: list_storage_quotas
-- Namespaces whose storage is counted.
-- quick
-- local
SELECT namespace FROM quotas WHERE amounts ->> 'storage_mb' IS NOT NULL;

-- name: find_unsized_blobs
-- Some content of a namespace whose size is not known yet.
SELECT digest FROM ({contents}) WHERE digest NOT IN (SELECT digest FROM blob_sizes) LIMIT :limit;

-- name: add_blob_sizes
-- Note sizes: [[digest, bytes], …].
INSERT INTO blob_sizes (digest, size) SELECT value ->> 0, value ->> 1 FROM json_each(:sizes) WHERE true
ON CONFLICT (digest) DO NOTHING;

-- name: sum_blobs
-- Bytes of the content of a namespace.
SELECT coalesce(sum(size), 0) FROM blob_sizes WHERE digest IN ({contents});

-- name: sum_jobs
-- Bytes that the database holds for the next :limit jobs of a namespace behind :after, and the last id; NULL behind the last one.
-- local
SELECT coalesce(sum(
    octet_length(arguments) + coalesce(octet_length(result), 0) + coalesce(octet_length(headers), 0) + coalesce(octet_length(continued_with), 0)
    + coalesce((SELECT total FROM journal WHERE job = owner ORDER BY position DESC LIMIT 1), 0)
    + coalesce((SELECT sum(octet_length(value)) FROM steps WHERE job = owner), 0)
    + coalesce((SELECT sum(octet_length(error)) FROM step_errors WHERE job = owner), 0)
    + coalesce((SELECT sum(octet_length(value)) FROM job_signals WHERE job = owner), 0)
    + coalesce((SELECT size FROM published_totals WHERE job = owner), 0)
    + coalesce((SELECT sum(size) FROM (SELECT job, size FROM stream_entries) WHERE job = owner), 0)
), 0), max(id)
FROM (SELECT seq AS owner, id, arguments, result, headers, continued_with FROM jobs WHERE namespace = :namespace AND id > :after ORDER BY id LIMIT :limit);

-- name: note_stored
-- Replace what was counted before.
UPDATE quotas SET stored = :stored WHERE namespace = :namespace AND stored <> :stored;

-- name: find_unused_sizes
-- Sizes of content that nobody has any more.
-- local
SELECT digest FROM blob_sizes AS s
WHERE NOT EXISTS (SELECT 1 FROM blob_refs AS r WHERE r.digest = s.digest) AND NOT EXISTS (SELECT 1 FROM uploads AS u WHERE u.digest = s.digest)
LIMIT :limit;

-- name: delete_blob_sizes
-- Forget sizes.
DELETE FROM blob_sizes WHERE digest IN (SELECT value FROM json_each(:digests)) RETURNING digest;
