-- name: delete_old_form_keys
-- Forget some keys whose forms have expired. Each claim deletes more than it adds.
-- silent
DELETE FROM form_keys WHERE rowid IN (SELECT rowid FROM form_keys WHERE claimed_at < :before ORDER BY claimed_at, rowid LIMIT 100);

-- name: claim_form_key
-- Take a key, unless an earlier request has it.
-- silent
INSERT INTO form_keys (digest, request, claimed_at) VALUES (:digest, :request, :now) ON CONFLICT DO NOTHING;

-- name: find_form_key
-- What became of the request that has a key.
-- quick
SELECT request, outcome, claimed_at FROM form_keys WHERE digest = :digest;

-- name: answer_form_key
-- Record the outcome of the request that has a key.
-- silent
UPDATE form_keys SET outcome = :outcome WHERE digest = :digest;

-- name: release_form_key
-- The request changed nothing, so it may be sent again.
-- silent
DELETE FROM form_keys WHERE digest = :digest;
