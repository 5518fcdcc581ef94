-- name: forget_nodes
-- Remove the nodes of the cluster from which a backup was made.
DELETE FROM nodes;

-- name: forget_join_tokens
-- Remove the join tokens of the cluster from which a backup was made.
DELETE FROM join_tokens;

-- name: add_first_node
-- The node that founds the cluster.
INSERT INTO nodes (id, raft, api, http, key, version, joined_at, whole_at)
VALUES (1, :raft, :api, :http, :key, :version, :now, :now);

-- name: admit_node
-- Admit a machine, once per use of its token, with the requested id or the next one. No row: the token is not valid, or the cluster is full.
INSERT INTO nodes (id, raft, api, http, key, version, join_token, joined_at)
SELECT coalesce(:id, (SELECT max(id) + 1 FROM nodes)), :raft, :api, :http, :key, :version, id, :now
FROM join_tokens
WHERE hash = :hash AND expires_at > :now AND uses_left > 0
AND (SELECT count(*) FROM nodes WHERE removed_at IS NULL) < :most
RETURNING id;

-- name: readmit_node
-- Give the next id to a host whose previous id is removed in the same transaction.
INSERT INTO nodes (id, raft, api, http, key, version, joined_at)
VALUES ((SELECT max(id) + 1 FROM nodes), :raft, :api, :http, :key, :version, :now);

-- name: list_nodes
-- The members of the cluster.
-- local
SELECT id, raft, api, http, key, version, join_token, whole_at, removed_at FROM nodes WHERE removed_at IS NULL ORDER BY id;

-- name: find_nodes
-- Present and former members, as the leader has them.
SELECT id, raft, api, http, key, version, join_token, whole_at, removed_at FROM nodes ORDER BY id;

-- name: list_removed_nodes
-- Ids of removed nodes.
-- local
SELECT id FROM nodes WHERE removed_at IS NOT NULL ORDER BY id;

-- name: remove_node
-- Remove a node for good.
UPDATE nodes SET removed_at = coalesce(removed_at, :now) WHERE id = :id RETURNING id;

-- name: note_node_version
-- Store the version with which a node was started.
UPDATE nodes SET version = :version WHERE id = :id AND version <> :version AND removed_at IS NULL RETURNING id;

-- name: note_whole_node
-- Store that a node has all files from before it joined.
UPDATE nodes SET whole_at = :now WHERE id = :id AND whole_at IS NULL AND removed_at IS NULL RETURNING id;

-- name: add_join_token
-- Store a join token by the hash of its secret. No row: there are too many valid ones.
INSERT INTO join_tokens (id, hash, created_at, expires_at, uses_left)
SELECT :id, :hash, :now, :expires_at, :uses
WHERE (SELECT count(*) FROM join_tokens WHERE expires_at > :now AND uses_left > 0) < :most
RETURNING id;

-- name: find_join_token
-- The join token of a presented secret.
SELECT id, expires_at, uses_left FROM join_tokens WHERE hash = :hash;
