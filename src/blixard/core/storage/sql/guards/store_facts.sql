-- name: find_store_fact
-- The value of one fact.
-- quick
SELECT value FROM store_facts WHERE name = :name;

-- name: put_store_fact
-- Store a fact, and replace its earlier value.
-- quick
INSERT INTO store_facts (name, value) VALUES (:name, :value) ON CONFLICT (name) DO UPDATE SET value = excluded.value;

-- name: delete_store_fact
-- Delete a fact.
-- quick
DELETE FROM store_facts WHERE name = :name RETURNING name;

-- name: find_lagging_webhook
-- An active webhook whose next event is no newer than :until. Those of `default` pass over the events of all namespaces.
SELECT id FROM webhooks WHERE state = 'active' AND :until >= iif(
    namespace = 'default',
    (SELECT e.at FROM events AS e WHERE e.seq > webhooks.cursor ORDER BY e.seq LIMIT 1),
    (SELECT e.at FROM events AS e WHERE e.namespace = webhooks.namespace AND e.namespace <> 'default' AND e.seq > webhooks.cursor ORDER BY e.seq LIMIT 1)
)
LIMIT 1;
