-- name: find_last_write
-- When a job last changed, or a worker last left. 0 for a new store.
SELECT max(
    coalesce((SELECT at FROM events WHERE seq = (SELECT max(seq) FROM events)), 0),
    coalesce((SELECT max(ended_at) FROM sessions WHERE ended_at IS NOT NULL), 0)
);

-- list: in_doubt
-- The times that the clock gave while it doubted a step.
BETWEEN :since AND :until

-- name: end_of_job_stretch
-- The last of the next :limit jobs; no row after the last one.
SELECT seq FROM (SELECT seq FROM jobs WHERE seq > :after ORDER BY seq LIMIT :limit) ORDER BY seq DESC LIMIT 1;

-- name: list_jobs_changed_in_doubt
-- The jobs of one stretch that have such a time.
SELECT seq FROM jobs
WHERE seq > :after AND seq <= :last AND (
    created_at {in_doubt} OR updated_at {in_doubt}
    OR (finished_at IS NULL AND EXISTS (SELECT 1 FROM steps AS s WHERE s.job = jobs.seq AND s.ended_at IS NULL AND s.started_at {in_doubt}))
);

-- list: delay_stamp
-- What the clock read when a job's run_at was last computed from it, or NULL if the submitter named that time. It shares
-- the column claim_number, which only a leased job needs. The number of an earlier claim is too small to pass for a time.
iif(jobs.state IN ('claimed', 'in_progress'), NULL, jobs.claim_number)

-- list: is_relative
-- Whether a job's run_at was computed from a time in doubt. A time that the submitter named stays until the job has run.
CASE
    WHEN run_at {in_doubt} AND (attempt > 0 OR run_at = created_at) THEN 1
    WHEN outcome IS 'suspended' THEN EXISTS (
        SELECT 1 FROM steps AS s WHERE s.job = jobs.seq AND s.ended_at IS NULL AND s.wake_at = jobs.run_at AND s.started_at {in_doubt}
    ) AND run_at < 9007199254740992
    ELSE {delay_stamp} {in_doubt}
END

-- name: move_job_times
-- Add the step to those times of the jobs :seqs, and to what was computed from them.
UPDATE jobs SET
    run_at = run_at + iif({is_relative}, :size, 0),
    expires_at = expires_at + iif({is_relative}, :size, 0),
    claim_number = claim_number + iif({delay_stamp} {in_doubt}, :size, 0),
    deadline = deadline + iif(created_at {in_doubt}, :size, 0),
    unique_until = unique_until + iif(created_at {in_doubt}, :size, 0),
    created_at = created_at + iif(created_at {in_doubt}, :size, 0),
    updated_at = updated_at + iif(updated_at {in_doubt}, :size, 0),
    claimed_at = claimed_at + iif(claimed_at {in_doubt}, :size, 0),
    started_at = started_at + iif(started_at {in_doubt}, :size, 0),
    finished_at = finished_at + iif(finished_at {in_doubt}, :size, 0)
WHERE seq IN (SELECT value FROM json_each(:seqs));

-- name: move_step_times
-- The same for their sleeps and waits, after move_job_times.
UPDATE steps SET started_at = started_at + :size, wake_at = wake_at + iif(wake_at < 9007199254740992, :size, 0)
WHERE job IN (SELECT value FROM json_each(:seqs)) AND ended_at IS NULL AND started_at {in_doubt};

-- list: stamp_is_off
-- Whether a job's delay stamp is from the wrong clock. The corrected one has given the times from :earliest to :latest.
{delay_stamp} BETWEEN :since AND :until AND {delay_stamp} NOT BETWEEN :earliest AND :latest

-- list: sleep_is_off
-- Whether the job's step `s` has a timeout from the wrong clock. If the job has run since, only a future start shows that.
s.job = jobs.seq AND s.ended_at IS NULL AND s.wake_at < 9007199254740992
    AND s.started_at BETWEEN :sleeps_since AND :until AND (s.started_at > :latest OR {stamp_is_off})

-- name: list_jobs_to_rewind
-- The jobs of one stretch that have such a stamp or step. A job that ended without starting counts, because a retry keeps its time.
SELECT seq FROM jobs
WHERE seq > :after AND seq <= :last AND (finished_at IS NULL OR attempt = 0)
    AND ({stamp_is_off} OR EXISTS (SELECT 1 FROM steps AS s WHERE {sleep_is_off}));

-- name: rewind_jobs
-- Add the step to the due times of the jobs :seqs.
UPDATE jobs SET run_at = run_at + :size, expires_at = expires_at + :size
WHERE seq IN (SELECT value FROM json_each(:seqs)) AND iif(
    outcome IS 'suspended', EXISTS (SELECT 1 FROM steps AS s WHERE {sleep_is_off} AND s.wake_at = jobs.run_at), {stamp_is_off}
);

-- name: rewind_steps
-- The same for their sleeps and waits, after rewind_jobs.
UPDATE steps AS s SET started_at = started_at + :size, wake_at = wake_at + :size
WHERE job IN (SELECT value FROM json_each(:seqs)) AND EXISTS (SELECT 1 FROM jobs WHERE {sleep_is_off});

-- name: stamp_rewound_jobs
-- Keep a repetition or another leader from moving them again, in the same transaction.
UPDATE jobs SET claim_number = :now WHERE seq IN (SELECT value FROM json_each(:seqs)) AND {stamp_is_off};

-- name: rewind_webhooks
-- Restart the backoff of each webhook whose delivery failed at a time that is now in the future.
UPDATE webhooks SET next_at = :now + next_at - updated_at, updated_at = :now
WHERE state = 'active' AND next_at > updated_at AND updated_at > :latest;
