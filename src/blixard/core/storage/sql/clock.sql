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
