-- name: count_sealed_values
-- How many values each encryption key protects. A sealed value starts with the id of its key.
-- local
SELECT key_id, count(*) FROM (
    SELECT key_id FROM secrets
    UNION ALL SELECT substr(secret, 1, 8) FROM webhooks
    UNION ALL SELECT substr(secret, 1, 8) FROM triggers
    UNION ALL SELECT substr(key, 1, 8) FROM sandboxes WHERE is_ended = 0 AND key IS NOT NULL
) GROUP BY key_id;

-- name: list_jobs_awaiting_key
-- Jobs that were postponed with the error :type.
SELECT seq FROM jobs INDEXED BY jobs_delayed
WHERE state = 'pending' AND is_ready = 0 AND held_by IS NULL AND run_at > :now AND run_at <= :until
    AND outcome = 'released' AND error ->> 'type' = :type;

-- name: wake_jobs_awaiting_key
-- Make those jobs due.
UPDATE jobs SET run_at = :now, claim_number = :now, updated_at = :now
WHERE seq IN (SELECT value FROM json_each(:seqs)) AND +state = 'pending' AND error ->> 'type' = :type;

-- name: postpone_webhook
-- Pause a webhook whose message cannot be signed. However long that lasts, it counts as one failed attempt.
UPDATE webhooks SET attempt = 1, next_at = :next_at, failing_since = NULL, problem = :problem WHERE id = :id AND state = 'active';
