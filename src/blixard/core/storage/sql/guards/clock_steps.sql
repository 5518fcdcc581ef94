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

-- list: is_relative
-- Whether a job's run_at was computed from such a time. A time that the submitter named must stay. It lies beyond the step,
-- and unlike a delay of that length, it is not a whole number of seconds after the submission.
CASE
    WHEN run_at {in_doubt} THEN 1
    WHEN attempt = 0 THEN created_at {in_doubt} AND run_at > created_at
        AND (run_at - created_at < abs(:size) OR (run_at - created_at) % 1000000 = 0)
    WHEN outcome IS 'suspended' THEN EXISTS (
        SELECT 1 FROM steps AS s WHERE s.job = jobs.seq AND s.ended_at IS NULL AND s.wake_at = jobs.run_at AND s.started_at {in_doubt}
    ) AND run_at < 9007199254740992
    ELSE state = 'pending' AND is_ready = 0 AND updated_at {in_doubt}
END

-- name: move_job_times
-- Add the step to those times of the jobs :seqs, and to what was computed from them.
UPDATE jobs SET
    run_at = run_at + iif({is_relative}, :size, 0),
    expires_at = expires_at + iif({is_relative}, :size, 0),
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
