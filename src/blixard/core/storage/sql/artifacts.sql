-- name: add_artifacts
-- Note files [[name, size, digest, content type], …] that an attempt has left, if the session holds it. Those of attempts before the last
-- ended one are not shown any more: see remove_old_artifacts. The files of its other reports must be within :spare_files and :spare_bytes.
INSERT INTO artifacts (job, attempt, name, namespace, size, digest, content_type, is_work_file)
SELECT jobs.seq, jobs.attempt, value ->> 0, jobs.namespace, value ->> 1, value ->> 2, value ->> 3, :is_work_file
FROM jobs CROSS JOIN json_each(:files)
WHERE jobs.namespace = :namespace AND jobs.id = :id AND jobs.attempt = :attempt
    AND +jobs.session = :session AND +jobs.state IN ('claimed', 'in_progress')
    AND EXISTS (SELECT 1 FROM sessions WHERE sessions.id = :session AND sessions.state IN ('online', 'draining'))
    AND (
        SELECT count(*) <= :spare_files AND coalesce(sum(a.size), 0) <= :spare_bytes FROM artifacts AS a
        WHERE a.job = (SELECT j.seq FROM jobs AS j WHERE j.namespace = :namespace AND j.id = :id) AND a.attempt = :attempt
            AND a.name NOT IN (SELECT reported.value ->> 0 FROM json_each(:files) AS reported)
    )
ORDER BY json_each.key
ON CONFLICT (job, attempt, name) DO UPDATE SET size = excluded.size, digest = excluded.digest, content_type = excluded.content_type
RETURNING name;

-- name: remove_old_artifacts
-- Remove artifacts of attempts before the last one that ended by itself.
DELETE FROM artifacts WHERE job = (SELECT seq FROM jobs WHERE namespace = :namespace AND id = :id) AND attempt < (
    SELECT max(a.attempt) FROM attempts AS a
    WHERE a.job = (SELECT seq FROM jobs WHERE namespace = :namespace AND id = :id) AND a.outcome NOT IN ('released', 'suspended', 'lost')
)
RETURNING name;

-- name: list_artifacts
-- Artifacts of the last attempt that ended by itself. A lost one may have reported only some of its files.
SELECT attempt, name, size, digest, content_type, is_work_file FROM artifacts
WHERE job = (SELECT seq FROM jobs WHERE namespace = :namespace AND id = :id) AND attempt = (
    SELECT max(a.attempt) FROM attempts AS a
    WHERE a.job = (SELECT seq FROM jobs WHERE namespace = :namespace AND id = :id) AND a.outcome NOT IN ('released', 'suspended', 'lost')
)
ORDER BY name;

-- name: list_artifacts_of_jobs
-- Artifacts from the output directories of the jobs :ids, which have completed: the job's index in :ids, name and digest.
SELECT wanted.key, a.name, a.digest
FROM json_each(:ids) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.value
CROSS JOIN artifacts AS a ON a.job = j.seq AND a.attempt = j.attempt
WHERE NOT a.is_work_file
LIMIT :limit;

-- name: save_checkpoint
-- Replace a job's checkpoint with :files, if the session holds the attempt.
INSERT INTO job_checkpoints (job, namespace, files, saved_at, metadata, stream_length)
SELECT seq, namespace, :files, :now, :metadata, :stream_length FROM jobs
WHERE namespace = :namespace AND id = :id AND attempt = :attempt
    AND +session = :session AND +state IN ('claimed', 'in_progress')
    AND EXISTS (SELECT 1 FROM sessions WHERE sessions.id = :session AND sessions.state IN ('online', 'draining'))
ON CONFLICT (job) DO UPDATE SET files = excluded.files, saved_at = max(:now, coalesce(saved_at, 0) + 1), metadata = excluded.metadata,
    stream_length = :stream_length
RETURNING job;

-- name: measure_checkpoint
-- The time of a job's checkpoint, its bytes and its number of files.
-- quick
-- local
SELECT c.saved_at, (SELECT coalesce(sum(value ->> 'size'), 0) FROM json_each(c.files)), json_array_length(c.files)
FROM jobs CROSS JOIN job_checkpoints AS c ON c.job = jobs.seq WHERE jobs.namespace = :namespace AND jobs.id = :id;
