-- name: add_stream_value
-- Store a yielded value of an attempt at one position, if the session holds it, all earlier ones exist, and there is room. An existing one stays, and is returned too.
INSERT INTO stream_values (job, attempt, position, value, types, total)
SELECT seq, attempt, :position, :value, :types, before + :size FROM (
    SELECT jobs.seq, jobs.attempt, iif(:position = 0, 0, (
        SELECT b.total FROM stream_values AS b WHERE b.job = jobs.seq AND b.attempt = jobs.attempt AND b.position = :position - 1
    )) AS before
    FROM jobs
    WHERE jobs.namespace = :namespace AND jobs.id = :id AND jobs.attempt = :attempt
        AND +jobs.session = :session AND +jobs.state IN ('claimed', 'in_progress')
        AND EXISTS (SELECT 1 FROM sessions WHERE sessions.id = :session AND sessions.state IN ('online', 'draining'))
)
WHERE before + :size <= :most
ON CONFLICT (job, attempt, position) DO UPDATE SET total = total
RETURNING position;

-- name: remove_old_stream_values
-- Remove the values of earlier attempts, except those that the job's checkpoint keeps.
DELETE FROM stream_values WHERE job = (SELECT seq FROM jobs WHERE namespace = :namespace AND id = :id) AND attempt < :attempt
    AND NOT EXISTS (
        SELECT 1 FROM job_checkpoints AS c
        WHERE c.job = stream_values.job AND c.stream_attempt = stream_values.attempt AND c.stream_length > stream_values.position
    )
RETURNING position;

-- name: measure_checkpoint_stream
-- How many values remain of the earlier attempt from which a job's checkpoint keeps values, or NULL.
SELECT (SELECT max(v.position) + 1 FROM stream_values AS v WHERE v.job = c.job AND v.attempt = c.stream_attempt)
FROM jobs CROSS JOIN job_checkpoints AS c ON c.job = jobs.seq
WHERE jobs.namespace = :namespace AND jobs.id = :id AND c.stream_attempt < :attempt;

-- list: resuming_job
-- The job, if the session holds the attempt.
(
    SELECT seq FROM jobs WHERE namespace = :namespace AND id = :id AND jobs.attempt = :attempt
        AND +session = :session AND +state IN ('claimed', 'in_progress')
        AND EXISTS (SELECT 1 FROM sessions WHERE sessions.id = :session AND sessions.state IN ('online', 'draining'))
)

-- name: move_checkpoint_stream
-- Give an attempt the values that the job's checkpoint keeps. They replace those that it has yielded again.
UPDATE OR REPLACE stream_values SET attempt = :attempt
WHERE job = {resuming_job}
    AND attempt = (SELECT c.stream_attempt FROM job_checkpoints AS c WHERE c.job = {resuming_job})
    AND position < (SELECT c.stream_length FROM job_checkpoints AS c WHERE c.job = {resuming_job});

-- name: set_checkpoint_stream
-- Record which attempt has the values that the job's checkpoint keeps.
UPDATE job_checkpoints SET stream_attempt = :attempt WHERE job = {resuming_job};
