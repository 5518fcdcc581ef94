-- phase: before
-- The pruner deletes the key of a queue's limit while the queue has no placement class. A new class restores it, as it does for named limits.
-- Removing a namespace deletes its queues but keeps its classes. The trigger also fires when such a class is stored again.

CREATE TRIGGER queue_key_restored BEFORE INSERT ON placement_classes BEGIN
    INSERT INTO queues (namespace, name, created_at) VALUES (NEW.namespace, NEW.queue, NEW.created_at) ON CONFLICT DO NOTHING;
    INSERT INTO limit_keys (limit_id, key, interval)
    SELECT id, '', interval FROM limits WHERE namespace = NEW.namespace AND kind = 'queue' AND name = NEW.queue
    ON CONFLICT DO NOTHING;
END;

-- Restore the queues of namespaces that were created again. A removed namespace has no specs.
INSERT INTO queues (namespace, name, created_at)
SELECT namespace, queue, min(created_at) FROM placement_classes
WHERE id IN (SELECT class_id FROM specs) GROUP BY namespace, queue
ON CONFLICT DO NOTHING;

-- Repair the limits that have already lost their key.
INSERT INTO limit_keys (limit_id, key, interval)
SELECT id, '', interval FROM limits WHERE kind = 'queue' ORDER BY id
ON CONFLICT DO NOTHING;

INSERT INTO class_limits (class_id, key_id)
SELECT p.id, k.id FROM limits AS l CROSS JOIN limit_keys AS k ON k.limit_id = l.id
CROSS JOIN placement_classes AS p ON p.namespace = l.namespace AND p.queue = l.name
WHERE l.kind = 'queue'
ON CONFLICT DO NOTHING;
