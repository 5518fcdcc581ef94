-- name: replace_blob_claim
-- Store the claim, unless another process has stored one since its predecessor was read.
-- quick
-- silent
INSERT INTO store_facts (name, value) VALUES (:name, :value)
ON CONFLICT (name) DO UPDATE SET value = excluded.value
WHERE store_facts.value ->> 'counter' = (excluded.value ->> 'counter') - 1
RETURNING name;

-- name: sample_referenced_blobs
-- Some of the digests that rows refer to. The order of digests is unrelated to their age.
SELECT DISTINCT digest FROM blob_refs WHERE digest > '' ORDER BY digest LIMIT :most;
