-- list: token
-- What makes a token.
id, namespace, name, hash, scopes, created_at, expires_at, revoked_at, last_used_at, login_of,
(SELECT a.id FROM actors AS a WHERE a.token = coalesce(tokens.login_of, tokens.id)), e2b

-- name: add_token
-- Store a token by the hash of its secret. One that belongs to no sign-in needs room among the valid ones of its namespace.
INSERT INTO tokens (id, namespace, name, hash, scopes, created_at, expires_at, login_of, made_by, e2b)
SELECT :id, :namespace, :name, :hash, :scopes, :now, :expires_at, :login_of, :made_by, :e2b
WHERE :login_of IS NOT NULL OR :most > (
    SELECT count(*) FROM tokens
    WHERE namespace = :namespace AND login_of IS NULL AND revoked_at IS NULL AND (expires_at IS NULL OR expires_at > :now)
)
RETURNING id;

-- name: delete_ended_tokens
-- Remove expired and revoked tokens that are too old to be listed. Those that made others stay, since the others are found by them.
DELETE FROM tokens
WHERE namespace = :namespace AND login_of IS NULL AND (revoked_at IS NOT NULL OR expires_at <= :now)
    AND declared IS NOT 'yes'
    AND id <= (SELECT id FROM tokens WHERE namespace = :namespace ORDER BY id DESC LIMIT 1 OFFSET :listed)
    AND id NOT IN (SELECT a.token FROM tokens AS t JOIN actors AS a ON a.id = t.made_by);

-- name: find_token_by_hash
-- The token of a presented secret.
-- quick
SELECT {token} FROM tokens WHERE hash = :hash;

-- name: find_token
-- The token whose rights a sign-in has.
-- quick
SELECT {token} FROM tokens WHERE id = :id;

-- name: end_login
-- End a sign-in.
DELETE FROM tokens WHERE id = :id AND login_of IS NOT NULL RETURNING id;

-- name: list_tokens
-- Tokens, newest first.
-- local
SELECT {token}
FROM tokens WHERE namespace = :namespace ORDER BY id DESC LIMIT :limit;

-- name: list_tokens_made_by
-- Valid tokens that an actor has made, and those that were made with these, in all namespaces, newest first.
-- local
WITH RECURSIVE made(token) AS (
    SELECT id FROM tokens WHERE made_by = :actor
    UNION
    SELECT t.id FROM made JOIN actors AS a ON a.token = made.token JOIN tokens AS t ON t.made_by = a.id
)
SELECT {token} FROM tokens
WHERE id IN (SELECT token FROM made) AND revoked_at IS NULL AND (expires_at IS NULL OR expires_at > :now)
ORDER BY id DESC LIMIT :limit;

-- name: list_token_creations
-- What a token and its descendants created that is still active: kind, namespace, id, name, count and a schedule's jobs. :namespace is NULL for any.
-- Only tokens and jobs record their creator. For the rest, the audit log has an entry from just before the request; an object that
-- is over a minute younger only shares the name. The entries of a browser session that has ended are known by the token's name.
-- An index of jobs by actor would slow down every submission, so this reads the unfinished jobs of the namespaces in `scope`.
WITH RECURSIVE family (token) AS (
    SELECT :id
    UNION
    SELECT t.id FROM family JOIN actors AS a ON a.token = family.token JOIN tokens AS t ON t.made_by = a.id
), makers AS MATERIALIZED (
    SELECT t.*, a.id AS actor FROM family JOIN tokens AS t ON t.id = family.token LEFT JOIN actors AS a ON a.token = t.id
), done AS MATERIALIZED (
    SELECT e.action, e.namespace, e.subject, substr(e.subject, 1, instr(e.subject || ' ', ' ') - 1) AS name, max(e.at) + 60000000 AS until
    FROM audit AS e
    WHERE e.action IN ('set_member', 'put_schedule', 'put_trigger', 'add_webhook', 'set_secret', 'deploy', 'create_sandbox', 'fork_sandbox')
        AND e.actor IN (SELECT name FROM makers) AND e.token IS NOT NULL AND e.at >= (SELECT min(created_at) FROM makers)
        AND NOT EXISTS (SELECT 1 FROM tokens AS t WHERE t.id = e.token AND coalesce(t.login_of, t.id) NOT IN family)
        AND e.problem IS NULL AND NOT EXISTS (SELECT 1 FROM audit AS f WHERE f.failed = e.seq AND f.failed IS NOT NULL)
    GROUP BY e.action, e.namespace, e.subject
), submitters AS MATERIALIZED (
    SELECT actor, id, name FROM makers WHERE actor IS NOT NULL
    UNION
    SELECT a.id, x.id, 'trigger ' || x.name FROM done AS d JOIN triggers AS x USING (namespace, name) JOIN actors AS a ON a.token = x.id
    WHERE d.action = 'put_trigger' AND x.created_at < d.until
), scope (name) AS (
    SELECT coalesce(:namespace, 'default') UNION SELECT name FROM namespaces WHERE :namespace IS NULL
), created (place, kind, namespace, id, name, n) AS (
    SELECT 1, 'token', namespace, id, name, 1 FROM makers WHERE revoked_at IS NULL AND (expires_at IS NULL OR expires_at > :now)
    UNION
    SELECT 2, iif(x.kind = 'group', 'group', 'member'), x.namespace, x.name, x.name, 1 FROM done AS d JOIN members AS x USING (namespace)
    WHERE d.action = 'set_member' AND instr(lower(d.subject), lower(x.name) || ' ') = 1 AND x.added_at < d.until
    UNION
    SELECT 3, 'schedule', x.namespace, x.name, x.name, x.next_at IS NOT NULL FROM done AS d JOIN schedules AS x USING (namespace, name)
    WHERE d.action = 'put_schedule' AND x.created_at < d.until
    UNION
    SELECT 4, 'trigger', x.namespace, x.name, x.name, 1 FROM done AS d JOIN triggers AS x USING (namespace, name)
    WHERE d.action = 'put_trigger' AND x.created_at < d.until AND NOT x.is_paused
    UNION
    SELECT 5, 'webhook', x.namespace, x.name, x.name, 1 FROM done AS d JOIN webhooks AS x USING (namespace, name)
    WHERE d.action = 'add_webhook' AND x.created_at < d.until AND x.state = 'active'
    UNION
    SELECT 6, 'secret', x.namespace, x.name, x.name, 1 FROM done AS d JOIN secrets AS x USING (namespace, name)
    WHERE d.action = 'set_secret' AND x.created_at < d.until
    UNION
    SELECT 7, 'app', x.namespace, x.app, x.app, 1 FROM done AS d JOIN functions AS x ON x.namespace = d.namespace AND x.app = d.name
    WHERE d.action = 'deploy' AND x.deployed_at < d.until
    UNION
    SELECT 8, 'jobs', u.namespace, m.id, m.name, count(*) FROM (
        SELECT namespace, actor FROM jobs INDEXED BY jobs_by_state
        WHERE namespace IN (SELECT name FROM scope) AND state IN ('pending', 'blocked') AND state NOT IN ('claimed', 'in_progress')
            AND actor IN (SELECT actor FROM submitters)
        UNION ALL
        SELECT namespace, actor FROM jobs INDEXED BY jobs_leased WHERE state IN ('claimed', 'in_progress') AND session IN (SELECT id FROM sessions)
    ) AS u JOIN submitters AS m ON m.actor = u.actor
    GROUP BY u.namespace, m.id
    UNION
    SELECT 9, 'sandbox', x.namespace, x.id, coalesce(x.name, x.id), 1 FROM done AS d CROSS JOIN sandboxes AS x
    WHERE d.action IN ('create_sandbox', 'fork_sandbox') AND x.namespace = d.namespace AND NOT x.is_ended
        AND substr(d.subject, -length(x.id)) = x.id
)
SELECT kind, namespace, id, name, n, (
    SELECT count(*) FROM schedules AS s CROSS JOIN jobs AS j INDEXED BY jobs_unfinished_runs
    WHERE created.kind = 'schedule' AND s.namespace = created.namespace AND s.name = created.name
        AND j.namespace = s.namespace AND substr(j.id, 1, 30) = +s.id AND j.id > 'sch_' AND j.id < 'sch_~' AND j.finished_at IS NULL
) AS unfinished
FROM created WHERE (:namespace IS NULL OR namespace = :namespace) AND (n OR unfinished) ORDER BY place, namespace, id LIMIT :limit;

-- name: list_expiring_worker_tokens
-- The tokens with an expiry that a namespace's living sessions use, directly or through a sign-in, the first to expire first.
-- local
SELECT t.name, t.created_at, t.expires_at, used.worker, used.workers
FROM (
    SELECT token, min(name) AS worker, count(*) AS workers FROM sessions INDEXED BY sessions_live
    WHERE namespace = :namespace AND state IN ('online', 'draining') GROUP BY token
) AS used CROSS JOIN tokens AS own ON own.id = used.token CROSS JOIN tokens AS t ON t.id IN (own.id, own.login_of)
WHERE t.expires_at IS NOT NULL AND t.revoked_at IS NULL
ORDER BY t.expires_at, t.id;

-- name: revoke_token
-- Revoke a token for good.
UPDATE tokens SET revoked_at = coalesce(revoked_at, :now), declared = iif(declared IS NULL, NULL, 'yes')
WHERE id = :id AND namespace = :namespace
RETURNING {token};

-- name: use_token
-- Note that a token was used.
UPDATE tokens SET last_used_at = :now WHERE id = :id RETURNING id;

-- name: use_token_for_e2b
-- Record that an ordinary token was used on the E2B port.
UPDATE tokens SET e2b = 'used' WHERE id = :id RETURNING id;

-- name: find_any_token
-- One token, even a revoked or expired one.
-- local
-- quick
SELECT id FROM tokens WHERE id > '' LIMIT 1;

-- name: has_token
-- Whether a valid token exists.
-- local
-- quick
SELECT EXISTS (SELECT 1 FROM tokens WHERE revoked_at IS NULL AND (expires_at IS NULL OR expires_at > :now));

-- name: list_declared_tokens
-- The valid tokens that the configuration declared.
SELECT {token} FROM tokens WHERE declared = 'yes' AND revoked_at IS NULL;

-- name: end_undeclared_logins
-- End the sign-ins that were made with a secret that is no longer declared.
DELETE FROM tokens WHERE login_of IN (
    SELECT id FROM tokens WHERE declared = 'yes' AND hash NOT IN (SELECT value ->> 'hash' FROM json_each(:tokens))
);

-- name: rotate_declared_tokens
-- Give each valid declared token the new secret of the entry with its name.
UPDATE tokens SET hash = coalesce((
    SELECT value ->> 'hash' FROM json_each(:tokens)
    WHERE value ->> 'namespace' = tokens.namespace AND value ->> 'name' = tokens.name
        AND NOT EXISTS (SELECT 1 FROM tokens AS other WHERE other.hash = value ->> 'hash')
), hash)
WHERE declared = 'yes' AND revoked_at IS NULL AND hash NOT IN (SELECT value ->> 'hash' FROM json_each(:tokens));

-- name: withdraw_tokens
-- Revoke the tokens that are no longer declared.
UPDATE tokens SET declared = 'withdrawn', revoked_at = :now
WHERE declared = 'yes' AND revoked_at IS NULL AND hash NOT IN (SELECT value ->> 'hash' FROM json_each(:tokens));

-- name: declare_tokens
-- Add or update the declared tokens. A withdrawn token becomes valid again, so that a configuration can be rolled back.
INSERT INTO tokens (id, namespace, name, hash, scopes, created_at, e2b, declared)
SELECT value ->> 'id', value ->> 'namespace', value ->> 'name', value ->> 'hash', value ->> 'scopes',
    value ->> 'created_at', 'no', 'yes'
FROM json_each(:tokens) WHERE true ORDER BY key
ON CONFLICT (hash) DO UPDATE SET
    namespace = excluded.namespace, name = excluded.name, scopes = excluded.scopes, expires_at = NULL,
    revoked_at = iif(declared = 'withdrawn', NULL, revoked_at), declared = 'yes'
WHERE login_of IS NULL;

-- name: delete_old_tokens
-- Remove tokens and logins that expired or were revoked before a time, with the exceptions of delete_ended_tokens.
DELETE FROM tokens WHERE id IN (
    SELECT id FROM tokens
    WHERE (revoked_at < :before OR expires_at < :before) AND declared IS NOT 'yes'
        AND id NOT IN (SELECT a.token FROM tokens AS t JOIN actors AS a ON a.id = t.made_by)
    ORDER BY id LIMIT :limit
)
RETURNING id;

-- name: list_retired_actors
-- The actors whose token, user or trigger is gone. The newest is kept, so that no id is reused.
SELECT id FROM actors
WHERE id < (SELECT max(id) FROM actors)
    AND NOT EXISTS (SELECT 1 FROM tokens WHERE tokens.id = actors.token)
    AND NOT EXISTS (SELECT 1 FROM people WHERE people.id = actors.token)
    AND NOT EXISTS (SELECT 1 FROM triggers WHERE triggers.id = actors.token)
    AND id NOT IN (SELECT made_by FROM tokens WHERE made_by IS NOT NULL);

-- name: list_actors_of_jobs
-- The actors of the next :limit jobs, each with its last job.
SELECT actor, max(seq) FROM (SELECT actor, seq FROM jobs WHERE seq > :after ORDER BY seq LIMIT :limit) GROUP BY actor;

-- name: delete_actors
-- Remove actors by id.
DELETE FROM actors WHERE id IN (SELECT value FROM json_each(:ids));
