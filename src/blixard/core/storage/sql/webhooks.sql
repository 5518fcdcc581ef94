-- name: add_webhook
-- Store a webhook for events from now on, unless its name is taken or there are :most already.
INSERT INTO webhooks (id, namespace, name, url, types, job_name, schedule, secret, state, cursor, created_at, updated_at)
SELECT :id, :namespace, :name, :url, :types, :job_name, :schedule, :secret, 'active', coalesce((SELECT max(seq) FROM events), 0), :now, :now
WHERE (SELECT count(*) FROM webhooks WHERE namespace = :namespace) < :most
ON CONFLICT (namespace, name) DO NOTHING
RETURNING id;

-- name: find_webhook
-- One webhook by its name.
SELECT id, namespace, name, url, types, job_name, secret, state, cursor, attempt, next_at, failing_since, delivered, problem, created_at, schedule, untimed_until
FROM webhooks WHERE namespace = :namespace AND name = :name;

-- name: list_webhooks
-- All webhooks of a namespace, in the order of names.
SELECT id, namespace, name, url, types, job_name, secret, state, cursor, attempt, next_at, failing_since, delivered, problem, created_at, schedule, untimed_until
FROM webhooks WHERE namespace = :namespace ORDER BY name;

-- name: list_due_webhooks
-- Webhooks of all namespaces that have newer events, whose pause after a failure is over. `default` counts those of all: its sender passes them over.
SELECT id, namespace, name, url, types, job_name, secret, state, cursor, attempt, next_at, failing_since, delivered, problem, created_at, schedule, untimed_until
FROM webhooks WHERE state = 'active' AND next_at <= :now AND iif(
    namespace = 'default',
    cursor < (SELECT max(seq) FROM events),
    EXISTS (SELECT 1 FROM events AS e WHERE e.namespace = webhooks.namespace AND e.namespace <> 'default' AND e.seq > webhooks.cursor)
)
ORDER BY next_at, id LIMIT :limit;

-- name: next_webhook_at
-- When does the next pause after a failure end that had not ended at :now?
-- quick
-- local
SELECT min(next_at) FROM webhooks WHERE state = 'active' AND next_at > :now;

-- name: remove_webhook
-- Remove a webhook and its deliveries.
DELETE FROM webhooks WHERE namespace = :namespace AND name = :name RETURNING id;

-- name: advance_webhook
-- Events up to :position were acknowledged, or do not concern the webhook.
-- quick
-- silent
UPDATE webhooks SET
    cursor = :position, attempt = 0, next_at = 0, failing_since = NULL, problem = NULL, delivered = delivered + :delivered, updated_at = :now
WHERE id = :id AND cursor = :cursor AND state = 'active'
RETURNING id;

-- name: fail_webhook
-- A delivery failed: pause, or give up.
UPDATE webhooks SET
    attempt = attempt + 1, next_at = :next_at, failing_since = coalesce(failing_since, :now), problem = :problem,
    state = iif(:is_dead, 'dead', 'active'), updated_at = :now
WHERE id = :id AND cursor = :cursor AND state = 'active'
RETURNING id;

-- name: resume_webhook
-- Resume a dead webhook where it stopped.
UPDATE webhooks SET state = 'active', attempt = 0, next_at = 0, failing_since = NULL, updated_at = :now
WHERE namespace = :namespace AND name = :name
RETURNING id;

-- name: add_delivery
-- Store a delivery; a trigger keeps the newest hundred of each webhook.
-- quick
-- silent
INSERT INTO webhook_deliveries (webhook, message, attempt, at, status, error, seconds)
SELECT :webhook, :message, :attempt, :at, :status, :error, :seconds WHERE EXISTS (SELECT 1 FROM webhooks WHERE id = :webhook)
RETURNING seq;

-- name: list_deliveries
-- Deliveries of a webhook, newest first.
SELECT message, attempt, at, status, error, seconds FROM webhook_deliveries WHERE webhook = :webhook ORDER BY seq DESC LIMIT :limit;
