-- phase: before
-- The pruner deletes the key of a queue's limit while the queue has no placement class. A new class restores it, as it does for named limits.

CREATE TRIGGER queue_key_restored BEFORE INSERT ON placement_classes BEGIN
    INSERT INTO limit_keys (limit_id, key, interval)
    SELECT id, '', interval FROM limits WHERE namespace = NEW.namespace AND kind = 'queue' AND name = NEW.queue
    ON CONFLICT DO NOTHING;
END;

-- Repair the limits that have already lost their key.
INSERT INTO limit_keys (limit_id, key, interval)
SELECT id, '', interval FROM limits WHERE kind = 'queue' ORDER BY id
ON CONFLICT DO NOTHING;

INSERT INTO class_limits (class_id, key_id)
SELECT p.id, k.id FROM limits AS l CROSS JOIN limit_keys AS k ON k.limit_id = l.id
CROSS JOIN placement_classes AS p ON p.namespace = l.namespace AND p.queue = l.name
WHERE l.kind = 'queue'
ON CONFLICT DO NOTHING;
