-- phase: before
-- What the store knows about itself, such as whether it is paused. The code defines a fixed set of names.
-- A restore may already have created this table.
CREATE TABLE IF NOT EXISTS store_facts (
    name TEXT NOT NULL PRIMARY KEY,
    value TEXT NOT NULL CHECK (json_valid(value))
) STRICT, WITHOUT ROWID;

-- Add the gap in the event numbers that a restore has left for this migration, unless an earlier release has used the store since.
INSERT INTO events (seq, namespace, job, type, attempt, at)
SELECT value ->> 'end', '(restore)', 0, 'restored', value ->> 'start', value ->> 'at' FROM store_facts
WHERE name = 'event_gap' AND value ->> 'start' = (SELECT coalesce(max(seq), 0) FROM events);

DELETE FROM store_facts WHERE name = 'event_gap';
