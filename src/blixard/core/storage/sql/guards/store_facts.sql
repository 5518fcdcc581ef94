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
