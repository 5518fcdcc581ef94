-- list: running
-- How many other sandboxes of the namespace run on live workers.
(
    SELECT count(*) FROM sandboxes AS b LEFT JOIN sessions AS s ON s.id = b.session
    WHERE b.namespace = :namespace AND b.id <> :id AND (b.session = '(local)' OR s.state IN ('online', 'draining'))
)

-- name: add_sandbox
-- Store a sandbox, unless its id or name is taken or the namespace already has :max_count.
INSERT INTO sandboxes (id, namespace, name, holder, session, is_ended, version, body)
SELECT
    :id, :namespace, :body ->> '$.record.asked.name', :body ->> '$.holder', :body ->> '$.session',
    :body ->> '$.record.ended_at' IS NOT NULL, 0, :body
WHERE :max_count IS NULL OR (SELECT count(*) FROM sandboxes WHERE namespace = :namespace AND is_ended = 0) < :max_count
ON CONFLICT DO NOTHING RETURNING id;

-- name: update_sandbox
-- Replace a sandbox if it is still at :version and, with :quota, if fewer than that many others are running.
UPDATE sandboxes SET
    body = :body, version = version + 1, holder = :body ->> '$.holder', session = :body ->> '$.session',
    is_ended = :body ->> '$.record.ended_at' IS NOT NULL, key = iif(:body ->> '$.record.ended_at' IS NULL, key, NULL)
WHERE id = :id AND version = :version AND (:quota IS NULL OR {running} < :quota);

-- name: count_running_sandboxes
-- For the quota.
SELECT {running};

-- name: find_sandbox
-- One sandbox by its id.
-- quick
SELECT body FROM sandboxes WHERE id = :id;

-- name: find_named_sandbox
-- The sandbox that has a name, or else the last one that had it.
-- quick
SELECT body FROM sandboxes WHERE namespace = :namespace AND name = :name ORDER BY is_ended, rowid DESC LIMIT 1;

-- name: list_sandboxes
-- The sandboxes of a namespace, whose number is limited.
SELECT body FROM sandboxes WHERE namespace = :namespace;

-- name: find_unknown_sandboxes
-- Those of these ids that have no row.
SELECT value FROM json_each(:ids) WHERE NOT EXISTS (SELECT 1 FROM sandboxes AS b WHERE b.id = value);

-- name: list_sandbox_namespaces
-- Every namespace that has sandboxes.
-- local
SELECT name FROM (SELECT name FROM namespaces UNION SELECT 'default') AS n
WHERE EXISTS (SELECT 1 FROM sandboxes WHERE namespace = n.name);

-- name: list_held_sandboxes
-- The sandboxes of a holder, and those in :ids.
SELECT body FROM sandboxes WHERE id IN (SELECT id FROM sandboxes WHERE holder = :holder UNION SELECT value FROM json_each(:ids));

-- name: delete_sandbox
-- Remove a sandbox, and with it the references to its chunks.
DELETE FROM sandboxes WHERE id = :id;

-- name: erase_ended_sandboxes
-- Drop what users gave to up to :limit ended sandboxes. The rows stay, because they tell workers to delete their copies.
UPDATE sandboxes SET name = NULL, version = version + 1, body = json_set(
    json_remove(body, '$.record.contexts'), '$.record.asked', json_object('id', id), '$.version', version + 1
)
WHERE id IN (
    SELECT id FROM sandboxes
    WHERE is_ended = 1 AND body ->> '$.job' IS NULL AND body -> '$.record.asked' <> json_object('id', id)
    ORDER BY id LIMIT :limit
)
RETURNING id;

-- name: erase_events_of_ended_sandboxes
-- Remove the names of ended sandboxes from up to :limit events after the number :after.
UPDATE events SET name = NULL WHERE seq IN (
    SELECT e.seq FROM events AS e INDEXED BY events_by_job
    WHERE e.job = 0 AND e.seq > :after AND e.name IS NOT NULL AND substr(e.job_id, 1, length(:prefix)) = :prefix
        AND NOT EXISTS (SELECT 1 FROM sandboxes AS b WHERE b.id = e.job_id AND b.is_ended = 0)
    ORDER BY e.seq LIMIT :limit
)
RETURNING seq;

-- name: find_sandbox_key
-- The sealed key of a sandbox, if it has one.
SELECT key FROM sandboxes WHERE id = :id AND key IS NOT NULL;

-- name: ensure_sandbox_key
-- Store a sealed key unless the sandbox has one, and return the stored key.
UPDATE sandboxes SET key = coalesce(key, :key) WHERE id = :id AND is_ended = 0 RETURNING key;

-- name: reseal_sandbox_key
-- Replace a sealed key if it has not changed since it was read.
UPDATE sandboxes SET key = :sealed WHERE id = substr(:purpose, 9) AND key = :before;

-- name: add_sandbox_chunk
-- Protect an uploaded chunk from the pruner.
-- silent
INSERT INTO blob_refs (digest, namespace, owner)
SELECT :digest, namespace, 'sandbox:' || id FROM sandboxes WHERE id = :id AND is_ended = 0
ON CONFLICT DO NOTHING;

-- name: count_sandbox_chunks
-- How many of these chunks the sandbox refers to.
SELECT count(*) FROM json_each(:chunks) AS c
CROSS JOIN blob_refs AS r ON r.digest = c.value AND r.namespace = :namespace AND r.owner = 'sandbox:' || :id;

-- name: release_sandbox_chunks
-- Release all chunks except :chunks, if the sandbox is still at :version.
DELETE FROM blob_refs
WHERE namespace = :namespace AND owner = 'sandbox:' || :id AND digest NOT IN (SELECT value FROM json_each(:chunks))
    AND EXISTS (SELECT 1 FROM sandboxes WHERE id = :id AND version = :version);

-- name: put_sandbox_worker
-- Record a worker's link.
INSERT INTO sandbox_workers (holder, session, node, offer) VALUES (:holder, :session, :node, :offer)
ON CONFLICT (holder) DO UPDATE SET session = excluded.session, node = excluded.node, offer = excluded.offer;

-- list: revoked
-- Whether the token of the session `s`, or the one that it signed in with, was revoked or has expired.
EXISTS (
    SELECT 1 FROM tokens AS own CROSS JOIN tokens AS t ON t.id IN (own.id, own.login_of)
    WHERE own.id = s.token AND (t.revoked_at IS NOT NULL OR t.expires_at <= :now)
)

-- name: find_revoked_session
-- A session, if its token is no longer valid.
-- local
-- quick
SELECT 1 FROM sessions AS s WHERE s.id = :session AND {revoked};

-- list: has_live_holder
-- Whether the worker directory of the sandbox b is in use.
EXISTS (
    SELECT 1 FROM sandbox_workers AS w CROSS JOIN sessions AS s ON s.id = w.session
    WHERE w.holder = b.holder AND s.state IN ('online', 'draining')
)

-- name: release_sandboxes
-- Let every stranded sandbox move from its checkpoint. Unlike a rollback, this leaves its worker the newer files.
UPDATE sandboxes AS b SET version = version + 1, session = NULL, body = json_set(
    body, '$.is_dirty', json('false'), '$.is_missing', json('false'), '$.session', NULL,
    '$.version', version + 1, '$.record.used_at', :now, '$.record.is_warned', json('false')
)
WHERE b.is_ended = 0 AND b.holder <> '(local)' AND b.body ->> '$.is_dirty' AND b.body ->> '$.checkpoint' IS NOT NULL
    AND (b.body ->> '$.is_missing' OR NOT {has_live_holder})
RETURNING id;

-- name: list_stranded_sandboxes
-- The name and worker of each sandbox whose latest files are on a worker that is offline.
-- local
SELECT coalesce(b.name, b.id), coalesce(b.body ->> '$.worker', '') FROM sandboxes AS b
WHERE b.namespace = :namespace AND b.is_ended = 0 AND b.holder <> '(local)' AND NOT {has_live_holder} AND b.body ->> '$.is_dirty';

-- name: list_outdated_sandboxes
-- The name of each sandbox of which a worker has files that the store lacks, and that worker.
-- local
SELECT coalesce(name, id), body ->> '$.kept.worker' FROM sandboxes
WHERE namespace = :namespace AND is_ended = 0 AND body ->> '$.kept' IS NOT NULL;

-- name: list_sandbox_workers
-- The live workers that run sandboxes for a namespace.
-- quick
SELECT json_object(
    'holder', w.holder, 'session', w.session, 'node', w.node, 'name', s.name, 'sandboxes', json(w.offer), 'offer', json(s.offer),
    'is_open', json(iif(s.state = 'online' AND s.cordoned_at IS NULL, 'true', 'false')),
    'running', json((SELECT json_group_array(b.id) FROM sandboxes AS b WHERE b.holder = w.holder AND b.session = w.session))
)
FROM sandbox_workers AS w CROSS JOIN sessions AS s ON s.id = w.session
WHERE s.state IN ('online', 'draining') AND (s.namespace = :namespace OR s.offer ->> '$.labels.blixard-shared' IS NOT NULL)
    AND NOT {revoked};

-- name: add_local_session
-- The session of the sandbox host, which no namespace lists. A rescuer of release 0.3.0 may have expired it.
INSERT INTO sessions (id, namespace, name, offer, state, host, pid, interpreter, registered_at, seen_at)
VALUES ('(local)', '(sandboxes)', 'sandboxes', '{"capabilities":{}}', 'online', '', 0, '', 0, 0)
ON CONFLICT (id) DO UPDATE SET state = 'online', ended_at = NULL WHERE state <> 'online';

-- name: add_hidden_class
-- The class of all hidden runs. Workers load only the classes above 0.
INSERT INTO placement_classes (id, namespace, queue, worker_type, isolation, labels, cpus, memory_mb, submitter, is_open, created_at)
VALUES (0, '(sandboxes)', 'default', 'process', 'standard', '{}', 0, 0, '', 1, 0)
ON CONFLICT DO NOTHING;

-- name: add_hidden_spec
-- The spec of all hidden runs.
INSERT INTO specs (id, namespace, digest, class_id, name, body, created_at) VALUES (0, '(sandboxes)', '', 0, 'sandbox', :spec, 0)
ON CONFLICT DO NOTHING;

-- name: add_hidden_run
-- Store a job that is already leased, if the sandbox records it. A negative claim_number keeps a run out of its worker's syncs.
INSERT INTO jobs (
    namespace, id, spec_id, class_id, state, is_ready, priority, run_at, attempt, max_retries, max_lost, arguments,
    session, worker, claim_number, claimed_at, started_at, created_at, updated_at
)
SELECT '(sandboxes)', :job, 0, 0, 'in_progress', 0, 0, :now, 1, 0, 0, '[]',
    session, coalesce(body ->> '$.worker', 'sandboxes'), -1, :now, :now, :now, :now
FROM sandboxes WHERE id = :id AND body ->> '$.job' = :job
ON CONFLICT DO NOTHING;

-- name: delete_hidden_submission
-- Take back the event of add_hidden_run in the same transaction. A condition in the trigger would cost every job.
DELETE FROM events WHERE job = (SELECT seq FROM jobs WHERE namespace = '(sandboxes)' AND id = :job) AND type = 'submitted';

-- list: released
-- The job :job, unless its sandbox still records it.
id = :job AND NOT EXISTS (SELECT 1 FROM sandboxes AS b WHERE b.id = :id AND b.body ->> '$.job' = :job)

-- name: delete_hidden_run
-- Remove the job of a run that has ended.
DELETE FROM jobs WHERE namespace = '(sandboxes)' AND {released};

-- name: finish_queued_run
-- End the job of a run that has ended. With :is_lost, a leased one is left to the rescuer.
UPDATE jobs SET
    state = iif(state = 'in_progress' AND cancel_requested_at IS NULL, 'completed', 'cancelled'),
    outcome = iif(state = 'in_progress' AND cancel_requested_at IS NULL, 'completed', 'cancelled'),
    is_ready = 0, finished_at = :now, updated_at = :now
WHERE namespace = :namespace AND {released} AND finished_at IS NULL AND NOT (:is_lost AND state = 'in_progress');

-- name: start_queued_runs
-- Start the runs that a session has claimed. Cancel those that no sandbox waits for, such as a job that a user has retried.
WITH claimed AS MATERIALIZED (
    SELECT seq AS c_seq, id IN (
        SELECT body ->> '$.job' FROM sandboxes WHERE holder = :holder AND session = :session
    ) AS c_is_awaited
    FROM jobs WHERE session = :session AND claim_number < 0 AND state IN ('claimed', 'in_progress') AND +state = 'claimed'
)
UPDATE jobs SET
    state = iif(c_is_awaited, 'in_progress', 'cancelled'), outcome = iif(c_is_awaited, NULL, 'cancelled'),
    started_at = iif(c_is_awaited, :now, NULL), finished_at = iif(c_is_awaited, NULL, :now), updated_at = :now, claim_number = -1
FROM claimed WHERE jobs.seq = c_seq;

-- list: run
-- The job `j` of the sandbox `b`.
jobs AS j ON j.namespace IN (b.namespace, '(sandboxes)') AND j.id = b.body ->> '$.job'

-- name: find_sandbox_job
-- The job of a sandbox's current run.
-- quick
SELECT j.namespace, j.id, j.state, j.cancel_requested_at IS NOT NULL FROM sandboxes AS b CROSS JOIN {run}
WHERE b.id = :id AND b.namespace = :namespace;

-- name: find_lanes_of_queued_runs
-- :runs is [[sandbox, version], …]. The index and lane of those that are still at that version, and have a pending job.
-- local
SELECT wanted.key, p.lane FROM json_each(:runs) AS wanted
CROSS JOIN sandboxes AS b ON b.id = wanted.value ->> 0 AND b.version = wanted.value ->> 1
CROSS JOIN {run}
CROSS JOIN placement_classes AS p ON p.id = j.class_id
WHERE +j.state = 'pending';

-- name: list_revoked_runs
-- The jobs of a holder's sandboxes that no longer let them run, and whether each was cancelled.
SELECT b.body ->> '$.job', j.cancel_requested_at IS NOT NULL FROM sandboxes AS b LEFT JOIN {run}
WHERE b.holder = :holder AND b.session = :session AND b.body ->> '$.job' IS NOT NULL
    AND (j.state IS NOT 'in_progress' OR j.cancel_requested_at IS NOT NULL);
