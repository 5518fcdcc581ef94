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

-- name: ensure_sandbox_key
-- Store a sealed key unless the sandbox has one, and return the stored key.
UPDATE sandboxes SET key = coalesce(key, :key) WHERE id = :id AND is_ended = 0 RETURNING key;

-- name: reseal_sandbox_key
-- Replace a sealed key if it has not changed since it was read.
UPDATE sandboxes SET key = :sealed WHERE id = substr(:purpose, 9) AND key = :before;

-- name: add_sandbox_chunk
-- Protect a chunk from the pruner before it is uploaded.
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

-- name: list_sandbox_workers
-- The live workers that run sandboxes for a namespace.
-- quick
SELECT json_object(
    'holder', w.holder, 'session', w.session, 'node', w.node, 'name', s.name, 'sandboxes', json(w.offer), 'offer', json(s.offer),
    'is_open', json(iif(s.state = 'online' AND s.cordoned_at IS NULL, 'true', 'false')),
    'running', json((SELECT json_group_array(b.id) FROM sandboxes AS b WHERE b.holder = w.holder AND b.session = w.session))
)
FROM sandbox_workers AS w CROSS JOIN sessions AS s ON s.id = w.session
WHERE s.state IN ('online', 'draining') AND (s.namespace = :namespace OR s.offer ->> '$.labels.blixard-shared' IS NOT NULL);
