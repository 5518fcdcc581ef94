-- phase: before
-- What the store knows about itself, such as the time of its last backup. The code defines a fixed set of names.
-- A restore may already have created this table.
CREATE TABLE IF NOT EXISTS store_facts (
    name TEXT NOT NULL PRIMARY KEY,
    value TEXT NOT NULL CHECK (json_valid(value))
) STRICT, WITHOUT ROWID;
