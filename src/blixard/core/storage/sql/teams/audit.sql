-- list: entry
-- What makes an entry. Its failure was entered later.
audit.seq, audit.at, audit.namespace, audit.actor, audit.token, audit.role, audit.action, audit.subject, audit.address,
coalesce(audit.problem, (SELECT f.problem FROM audit AS f WHERE f.failed = audit.seq AND f.failed IS NOT NULL)), audit.failed

-- name: enter_audit
-- Enter what somebody asks for, or that it failed.
INSERT INTO audit (at, namespace, actor, token, role, action, subject, address, problem, failed, kept_until)
VALUES (:at, :namespace, :actor, :token, :role, :action, :subject, :address, :problem, :failed, :kept_until)
RETURNING seq;

-- name: list_audit_behind
-- The next entries of all namespaces.
-- local
SELECT {entry} FROM audit WHERE seq > :after ORDER BY seq LIMIT :limit;

-- name: list_audit_before
-- The newest entries of all namespaces before a number.
-- local
SELECT {entry} FROM audit WHERE seq < :before ORDER BY seq DESC LIMIT :limit;

-- name: list_audit_of_namespace_behind
-- The next entries of a namespace, without those of an earlier one of its name.
-- local
SELECT {entry} FROM audit WHERE namespace = :namespace AND seq > :after AND at >= :since ORDER BY seq LIMIT :limit;

-- name: list_audit_of_namespace_before
-- The newest entries of a namespace before a number, without those of an earlier one of its name.
-- local
SELECT {entry} FROM audit WHERE namespace = :namespace AND seq < :before AND at >= :since ORDER BY seq DESC LIMIT :limit;

-- name: delete_old_audit
-- Remove the oldest entries whose time was over when the newest was made. :now guards against one from a wrong clock.
DELETE FROM audit WHERE seq IN (SELECT seq FROM audit ORDER BY seq LIMIT :limit)
    AND kept_until <= :now AND kept_until <= (SELECT at FROM audit ORDER BY seq DESC LIMIT 1)
RETURNING seq;
