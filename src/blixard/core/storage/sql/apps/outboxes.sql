-- name: put_outbox
-- Store the latest report about an outbox.
INSERT INTO outboxes (namespace, app, name, reported_at, body) VALUES (:namespace, :app, :name, :now, :body)
ON CONFLICT (namespace, app, name) DO UPDATE SET reported_at = excluded.reported_at, body = excluded.body;

-- name: trim_outboxes
-- Keep only the newest :max_count reports of a namespace, and none from before :since.
DELETE FROM outboxes WHERE namespace = :namespace AND (app, name) NOT IN (
    SELECT app, name FROM outboxes WHERE namespace = :namespace AND reported_at >= :since
    ORDER BY reported_at DESC, app, name LIMIT :max_count
);

-- name: list_outboxes
-- The recent reports of a namespace, whose number is limited.
-- local
SELECT body, reported_at FROM outboxes WHERE namespace = :namespace AND reported_at >= :since ORDER BY app, name;

-- name: remove_outboxes
-- Remove the reports of an app.
DELETE FROM outboxes WHERE namespace = :namespace AND app = :app;

-- name: delete_outboxes_of_namespace
-- Remove all reports of a closed namespace.
DELETE FROM outboxes WHERE namespace = :name;
