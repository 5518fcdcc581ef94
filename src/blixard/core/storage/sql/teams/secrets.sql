-- name: set_secret
-- Store or replace a secret, as long as the namespace has no more than :most.
INSERT INTO secrets (namespace, name, sealed, key_id, created_at, updated_at, host, header)
SELECT :namespace, :name, :sealed, :key_id, :now, :now, :host, :header
WHERE (SELECT count(*) FROM secrets WHERE namespace = :namespace AND name <> :name) < :most
ON CONFLICT (namespace, name) DO UPDATE SET sealed = excluded.sealed, key_id = excluded.key_id, updated_at = excluded.updated_at,
    host = excluded.host, header = excluded.header
RETURNING name, created_at, updated_at;

-- name: reseal_secret
-- Replace a sealed value if it has not changed since it was read.
UPDATE secrets SET sealed = :sealed, key_id = :key_id WHERE namespace = :namespace AND name = :name AND sealed = :before
RETURNING name;

-- name: list_secrets
-- The secrets of a namespace, never more than its limit.
SELECT name, sealed, key_id, created_at, updated_at, host, header FROM secrets WHERE namespace = :namespace ORDER BY name;

-- name: list_namespaces_with_secrets
-- Every namespace that has secrets.
SELECT DISTINCT namespace FROM secrets ORDER BY namespace;

-- name: list_signing_keys
-- The sealed keys with which messages are signed or checkpoints encrypted, and for what each was sealed.
SELECT 'webhook:' || id, secret FROM webhooks UNION ALL SELECT 'trigger:' || id, secret FROM triggers
UNION ALL SELECT 'trigger:' || id, old_secret FROM triggers WHERE old_secret IS NOT NULL
UNION ALL SELECT 'sandbox:' || id, key FROM sandboxes WHERE key IS NOT NULL;

-- name: reseal_webhook_key
-- Replace a sealed key if it has not changed since it was read.
UPDATE webhooks SET secret = :sealed WHERE 'webhook:' || id = :purpose AND secret = :before;

-- name: reseal_trigger_key
-- The same for a trigger, which may have two.
UPDATE triggers SET secret = iif(secret = :before, :sealed, secret), old_secret = iif(old_secret = :before, :sealed, old_secret)
WHERE 'trigger:' || id = :purpose AND :before IN (secret, old_secret);

-- name: find_secrets
-- Those of the given names that exist.
SELECT s.name, s.sealed, s.key_id, s.created_at, s.updated_at, s.host, s.header
FROM json_each(:names) AS n JOIN secrets AS s ON s.namespace = :namespace AND s.name = n.value;

-- name: remove_secret
-- Remove a secret.
DELETE FROM secrets WHERE namespace = :namespace AND name = :name
RETURNING name;
