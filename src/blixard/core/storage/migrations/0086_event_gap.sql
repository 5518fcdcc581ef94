-- phase: before
-- Add the gap in the event numbers that a restore has left for this migration, unless an earlier release has used the store since.
INSERT INTO events (seq, namespace, job, type, attempt, at)
SELECT value ->> 'end', '(restore)', 0, 'restored', value ->> 'start', value ->> 'at' FROM store_facts
WHERE name = 'event_gap' AND value ->> 'start' = (SELECT coalesce(max(seq), 0) FROM events);

DELETE FROM store_facts WHERE name = 'event_gap';
