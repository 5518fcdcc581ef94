-- name: add_functions
-- Store an app's functions: [[name, parameters, blobs, body], …]. Beyond :max_count in the namespace, a NULL fails the statement.
INSERT INTO functions (namespace, name, app, deployed_at, parameters, blobs, body)
SELECT :namespace, value ->> 0,
    iif(key + (SELECT count(*) FROM functions WHERE namespace = :namespace AND app <> :app) < :max_count, :app, NULL),
    :now, value -> 1, value -> 2, value -> 3
FROM json_each(:functions);

-- name: remove_functions
-- Remove an app's functions, and with them the references to their blobs.
DELETE FROM functions WHERE namespace = :namespace AND app = :app;

-- name: find_function
-- One function by its name.
-- quick
SELECT body FROM functions WHERE namespace = :namespace AND name = :name;

-- name: list_functions
-- The functions of a namespace, whose number is limited.
SELECT name, app, parameters, deployed_at FROM functions WHERE namespace = :namespace ORDER BY name;

-- name: delete_functions_of_namespace
-- Remove all functions of a closed namespace.
DELETE FROM functions WHERE namespace = :name;
