-- name: add_batch
-- Make a batch; a repetition changes nothing.
INSERT INTO batches (namespace, id, name, identity, generation, total, created_at, request_key)
VALUES (:namespace, :id, :name, :identity, :generation, :total, :now, :key)
ON CONFLICT (namespace, id) DO NOTHING
RETURNING id;

-- name: find_batch
-- One batch.
-- quick
SELECT id, namespace, name, identity, generation, total, created_at, removed FROM batches WHERE namespace = :namespace AND id = :id;

-- name: find_newest_batch
-- The newest generation of an identity.
SELECT id, namespace, name, identity, generation, total, created_at, removed FROM batches
WHERE namespace = :namespace AND identity = :identity ORDER BY generation DESC LIMIT 1;

-- name: find_batch_by_key
-- The batch that a request with this idempotency key created.
SELECT id, namespace, name, identity, generation, total, created_at, removed FROM batches INDEXED BY batches_by_request_key
WHERE namespace = :namespace AND request_key = :key AND +identity = :identity;

-- name: list_newest_batches
-- Ids of the newest batches that were made before a moment.
SELECT id FROM batches INDEXED BY batches_by_time
WHERE namespace = :namespace AND created_at < :before ORDER BY created_at DESC LIMIT :limit;

-- name: expect_removed_jobs
-- Before a batch is submitted again: count its removed jobs as missing.
UPDATE batches SET removed = 0 WHERE namespace = :namespace AND id = :id AND removed > 0;

-- name: find_batch_of_name
-- The newest batch of this name with another identity.
SELECT id, namespace, name, identity, generation, total, created_at, removed FROM batches
WHERE namespace = :namespace AND name = :name AND identity <> :identity ORDER BY created_at DESC LIMIT 1;

-- name: count_batch
-- Jobs of a batch by state, from the counters.
-- quick
-- local
SELECT state, n FROM batch_counts WHERE namespace = :namespace AND batch = :batch AND n > 0;

-- name: last_batch_index
-- The highest index that was submitted.
-- quick
SELECT batch_index FROM jobs
WHERE namespace = :namespace AND id >= :batch || '.' AND id < :batch || '/' ORDER BY id DESC LIMIT 1;

-- name: list_batch_ids
-- Ids of a batch in some states, in order, behind a cursor.
SELECT id FROM jobs
WHERE namespace = :namespace AND id > :after AND id >= :batch || '.' AND id < :batch || '/'
    AND +state IN (SELECT value FROM json_each(:states))
ORDER BY id LIMIT :limit;

-- name: list_batch_results
-- Ends of jobs of a batch behind a position of the outbox, with the job as it stands now: nothing of one that was removed or has ended again since.
-- The page ends with the job with which its results and errors reach :budget bytes. The last column says whether they have.
-- local
SELECT e.seq, jobs.id, jobs.state, jobs.outcome, jobs.exit_code, jobs.result, jobs.result_blob, jobs.error, jobs.attempt, jobs.batch_index, jobs.lost,
    (SELECT t.types FROM result_types AS t WHERE t.job = jobs.seq AND t.attempt = jobs.attempt), e.so_far >= :budget
FROM (
    SELECT *, sum(bytes) OVER (ORDER BY seq ROWS UNBOUNDED PRECEDING) AS so_far FROM (
        SELECT v.seq, v.job, ifnull(octet_length(z.result), 0) + ifnull(octet_length(z.error), 0) AS bytes
        FROM events AS v LEFT JOIN jobs AS z ON z.seq = v.job
        WHERE v.namespace = :namespace AND v.batch = :batch AND v.seq > :after
        ORDER BY v.seq LIMIT :limit
    )
) AS e
LEFT JOIN jobs ON jobs.seq = e.job
    AND NOT EXISTS (SELECT 1 FROM events AS later WHERE later.job = e.job AND later.seq > e.seq AND later.batch IS NOT NULL)
WHERE e.so_far - e.bytes < :budget
ORDER BY e.seq;

-- name: find_work_from_other_inputs
-- One row if one of the jobs has another version of one of the :inputs, and has done work that a resumption would keep.
SELECT 1 FROM json_each(:ids) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.value
CROSS JOIN json_each(j.inputs) AS own CROSS JOIN json_each(:inputs) AS given
WHERE j.inputs <> :inputs AND given.value ->> 'path' = own.value ->> 'path' AND given.value ->> 'digest' <> own.value ->> 'digest'
    AND (
        +j.state IN ('claimed', 'in_progress', 'completed')
        OR EXISTS (SELECT 1 FROM steps WHERE job = j.seq) OR EXISTS (SELECT 1 FROM job_checkpoints WHERE job = j.seq)
    )
LIMIT 1;

-- name: replace_batch_inputs
-- Give jobs the digests of those :inputs whose paths they have. The history of a workflow refers to its own inputs and its children's.
UPDATE jobs SET inputs = (
    SELECT json_group_array(json(coalesce(
        (SELECT given.value FROM json_each(:inputs) AS given WHERE given.value ->> 'path' = own.value ->> 'path'), own.value
    )))
    FROM json_each(jobs.inputs) AS own
)
WHERE seq IN (
    SELECT j.seq FROM json_each(:ids) AS wanted CROSS JOIN jobs AS j ON j.namespace = :namespace AND j.id = wanted.value
    CROSS JOIN specs AS s ON s.id = j.spec_id
    WHERE +j.state IN ('pending', 'blocked', 'failed', 'cancelled') AND j.inputs <> :inputs AND +j.parent IS NULL
        AND s.body ->> '$.workflow' IS NOT 1
);

-- name: reference_batch_inputs
-- Keep the current inputs of jobs from being pruned. The replaced ones stay until the job is removed.
INSERT INTO blob_refs (digest, namespace, owner)
SELECT own.value ->> 'digest', j.namespace, 'job:' || j.id
FROM json_each(:ids) AS wanted CROSS JOIN jobs AS j CROSS JOIN json_each(j.inputs) AS own
WHERE j.namespace = :namespace AND j.id = wanted.value
ORDER BY j.seq, own.key
ON CONFLICT DO NOTHING;
