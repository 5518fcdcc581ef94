-- phase: before
-- Indexes and sums that make a claim's cost independent of the number of keys. Triggers maintain all of them, so they stay correct
-- while a node of release 0.4 writes.

-- 1. Lanes. A lane is a set of classes that differ only in their limit keys, share and sticky key. A worker, a pause or a limit without
-- keys accepts or rejects all of them. Its id is that of its first class. A class without keys has no lane_key, and is a lane by itself.
ALTER TABLE placement_classes ADD COLUMN lane INTEGER;
ALTER TABLE placement_classes ADD COLUMN lane_key TEXT;

CREATE VIEW lane_keys AS
SELECT id AS class_id, json_array(
    namespace, queue, worker_type, isolation, labels, cpus, memory_mb, submitter, prefers, resources, share = '', sticky = '',
    (SELECT json_group_array(json_array(value ->> 0, value ->> 1 = '')) FROM json_each(limits))
) AS lane_key
FROM placement_classes
WHERE share <> '' OR sticky <> '' OR EXISTS (SELECT 1 FROM json_each(limits) WHERE value ->> 1 <> '');

UPDATE placement_classes SET lane_key = (SELECT lane_key FROM lane_keys WHERE class_id = placement_classes.id);
CREATE INDEX placement_classes_by_lane ON placement_classes (lane_key) WHERE lane_key IS NOT NULL;
CREATE INDEX placement_classes_without_keys ON placement_classes (namespace) WHERE lane_key IS NULL;
UPDATE placement_classes SET lane = coalesce((SELECT min(id) FROM placement_classes AS o WHERE o.lane_key = placement_classes.lane_key), id);

CREATE TRIGGER lane_assigned AFTER INSERT ON placement_classes BEGIN
    UPDATE placement_classes SET lane_key = (SELECT lane_key FROM lane_keys WHERE class_id = NEW.id) WHERE id = NEW.id;
    UPDATE placement_classes SET lane = coalesce((
        SELECT o.lane FROM placement_classes AS o WHERE o.lane_key = placement_classes.lane_key AND o.id <> NEW.id ORDER BY o.id LIMIT 1
    ), id) WHERE id = NEW.id;
END;

-- 2. Sums of class_counts. is_summed marks the counters of classes with keys or limits, so that other jobs skip the work.
ALTER TABLE class_counts ADD COLUMN is_summed INTEGER NOT NULL DEFAULT 0;
ALTER TABLE limit_keys ADD COLUMN leased INTEGER NOT NULL DEFAULT 0;
-- These flags spare walking a key's old classes: whether the class has pending jobs, and whether one of those may hold a place.
ALTER TABLE class_limits ADD COLUMN has_pending INTEGER NOT NULL DEFAULT 0;
ALTER TABLE class_limits ADD COLUMN may_hold INTEGER NOT NULL DEFAULT 0;

CREATE INDEX class_limits_pending ON class_limits (key_id) WHERE has_pending = 1;
CREATE INDEX class_limits_holding ON class_limits (key_id) WHERE may_hold = 1;

CREATE TABLE keyed_counts (
    namespace TEXT    NOT NULL,
    queue     TEXT    NOT NULL,
    state     TEXT    NOT NULL,
    n         INTEGER NOT NULL,
    PRIMARY KEY (namespace, queue, state)
) STRICT, WITHOUT ROWID;

-- A queue and state can have several rows, which readers add up.
CREATE VIEW queue_counts AS
SELECT namespace, queue, state, n FROM keyed_counts
UNION ALL
SELECT p.namespace, p.queue, c.state, c.n
FROM placement_classes AS p INDEXED BY placement_classes_without_keys CROSS JOIN class_counts AS c ON c.class_id = p.id
WHERE p.lane_key IS NULL;

DROP VIEW held_places;
CREATE VIEW held_places AS
SELECT x.key_id, h.seq, h.id
FROM class_limits AS x INDEXED BY class_limits_holding CROSS JOIN holding_runs AS h ON h.class_id = x.class_id
WHERE x.may_hold = 1;

-- The limit keys of each class: the places without a lease (NULL: any number), the places that suspended workflows hold, and the time
-- from which the bucket has a token.
CREATE VIEW class_keys AS
SELECT x.class_id, k.key, k.interval, l.concurrency - k.leased AS places,
    iif(l.concurrency IS NULL, 0, (SELECT count(*) FROM held_places AS h WHERE h.key_id = k.id)) AS held,
    k.full_at - (l.burst - 1) * k.interval AS token_at
FROM class_limits AS x CROSS JOIN limit_keys AS k ON k.id = x.key_id CROSS JOIN limits AS l ON l.id = k.limit_id;

-- SQLite has no procedures. An insert into a view with an INSTEAD OF trigger serves as a call.
CREATE VIEW refresh_flags (class_id) AS SELECT 0;

CREATE TRIGGER flags_refreshed INSTEAD OF INSERT ON refresh_flags BEGIN
    UPDATE class_limits SET has_pending = NOT has_pending
    WHERE class_id = NEW.class_id
        AND has_pending <> EXISTS (SELECT 1 FROM class_counts WHERE class_id = NEW.class_id AND state = 'pending' AND n > 0);
    UPDATE class_limits SET may_hold = NOT may_hold
    WHERE class_id = NEW.class_id AND may_hold <> EXISTS (
        SELECT 1 FROM jobs INDEXED BY jobs_pending_parents
        WHERE class_id = NEW.class_id AND has_dependents = 1 AND attempt > 0 AND parent IS NULL AND state = 'pending'
    );
END;

-- Separate triggers skip the statements that do not apply more cheaply than WHERE clauses would.
CREATE VIEW sum_count (class_id, state, old_n, new_n) AS SELECT 0, '', 0, 0;

CREATE TRIGGER keyed_jobs_summed INSTEAD OF INSERT ON sum_count
WHEN (SELECT lane_key IS NOT NULL FROM placement_classes WHERE id = NEW.class_id) BEGIN
    INSERT INTO keyed_counts (namespace, queue, state, n)
    SELECT namespace, queue, NEW.state, NEW.new_n - NEW.old_n FROM placement_classes WHERE id = NEW.class_id
    ON CONFLICT DO UPDATE SET n = n + excluded.n;
END;

CREATE TRIGGER leases_summed INSTEAD OF INSERT ON sum_count
WHEN NEW.state IN ('claimed', 'in_progress') AND EXISTS (SELECT 1 FROM class_limits WHERE class_id = NEW.class_id) BEGIN
    -- The keys exist, so this only updates. An UPDATE would build a temporary table for each job.
    INSERT INTO limit_keys (id, limit_id, key, interval, leased)
    SELECT key_id, 0, '', 0, NEW.new_n - NEW.old_n FROM class_limits WHERE class_id = NEW.class_id
    ON CONFLICT (id) DO UPDATE SET leased = leased + excluded.leased;
END;

CREATE TRIGGER pending_jobs_flagged INSTEAD OF INSERT ON sum_count
WHEN NEW.state = 'pending' AND EXISTS (SELECT 1 FROM class_limits WHERE class_id = NEW.class_id)
    AND (NEW.old_n = 0 OR NEW.new_n = 0 OR EXISTS (SELECT 1 FROM workflow_classes WHERE id = NEW.class_id)) BEGIN
    INSERT INTO refresh_flags VALUES (NEW.class_id);
END;

-- A counter that has just been marked contributes its whole value.
CREATE TRIGGER counts_changed AFTER UPDATE OF n, is_summed ON class_counts WHEN NEW.is_summed BEGIN
    INSERT INTO sum_count VALUES (NEW.class_id, NEW.state, iif(OLD.is_summed, OLD.n, 0), NEW.n);
END;

CREATE VIEW summed_classes AS
SELECT id FROM placement_classes WHERE lane_key IS NOT NULL OR EXISTS (SELECT 1 FROM class_limits WHERE class_id = placement_classes.id);

CREATE TRIGGER counts_added AFTER INSERT ON class_counts WHEN EXISTS (SELECT 1 FROM summed_classes WHERE id = NEW.class_id) BEGIN
    UPDATE class_counts SET is_summed = 1 WHERE class_id = NEW.class_id AND state = NEW.state;
END;

CREATE TRIGGER class_limits_added AFTER INSERT ON class_limits BEGIN
    UPDATE limit_keys SET leased = leased + (
        SELECT coalesce(sum(n), 0) FROM class_counts WHERE class_id = NEW.class_id AND is_summed AND state IN ('claimed', 'in_progress')
    ) WHERE id = NEW.key_id;
    UPDATE class_counts SET is_summed = 1 WHERE class_id = NEW.class_id;
    INSERT INTO refresh_flags VALUES (NEW.class_id);
END;

CREATE TRIGGER pending_parent_changed AFTER UPDATE OF class_id, has_dependents, parent ON jobs WHEN NEW.attempt > 0 AND NEW.state = 'pending' BEGIN
    INSERT INTO refresh_flags VALUES (NEW.class_id);
END;

UPDATE class_counts SET is_summed = 1 WHERE class_id IN (SELECT id FROM summed_classes);

-- 3. The classes with a due job. head is the first job and place its rank. wake_at is 0, or a time before which one of the class's own
-- keys has no token. A class without keys has head 0 and the lowest place, and keeps its row until maintenance finds it idle, so its jobs
-- rarely write here.
CREATE TABLE due_classes (
    class_id INTEGER PRIMARY KEY,
    lane     INTEGER NOT NULL,
    wake_at  INTEGER NOT NULL,
    share    TEXT    NOT NULL,
    place    INTEGER NOT NULL,
    head     INTEGER NOT NULL
) STRICT;

CREATE INDEX due_classes_in_order ON due_classes (lane, wake_at, share, place, head);

-- The first awake class of each share in a lane. turn is the share's virtual time while that is ahead of the queue's, and otherwise 0.
CREATE TABLE due_shares (
    namespace TEXT    NOT NULL,
    queue     TEXT    NOT NULL,
    share     TEXT    NOT NULL,
    lane      INTEGER NOT NULL,
    turn      INTEGER NOT NULL,
    place     INTEGER NOT NULL,
    head      INTEGER NOT NULL,
    PRIMARY KEY (namespace, queue, share, lane)
) STRICT, WITHOUT ROWID;

CREATE INDEX due_shares_in_order ON due_shares (lane, turn, place, head);
CREATE INDEX due_shares_ahead ON due_shares (namespace, queue, turn) WHERE turn > 0;

CREATE VIEW share_turns AS
SELECT s.namespace, s.queue, s.key, iif(s.served > q.served, s.served, 0) AS turn
FROM shares AS s CROSS JOIN queues AS q ON q.namespace = s.namespace AND q.name = s.queue;

-- `now` may be any past time. A class whose wake_at has passed is woken before the next claim.
CREATE VIEW refresh_class (class_id, now) AS SELECT 0, 0;

CREATE TRIGGER class_refreshed INSTEAD OF INSERT ON refresh_class BEGIN
    DELETE FROM due_classes WHERE class_id = NEW.class_id;
    INSERT INTO due_classes (class_id, lane, wake_at, share, place, head)
    SELECT p.id, p.lane,
        -- A workflow resumes without a token, so its class stays awake.
        iif(p.limits = '[]' OR EXISTS (SELECT 1 FROM workflow_classes AS w WHERE w.id = p.id), 0, (
            SELECT coalesce(max(token_at), 0) FROM class_keys WHERE class_id = p.id AND key <> '' AND token_at > NEW.now
        )),
        p.share, iif(p.lane_key IS NULL, -9000000000000000000, j.run_at - j.priority * 600000000), iif(p.lane_key IS NULL, 0, j.seq)
    FROM jobs AS j CROSS JOIN placement_classes AS p ON p.id = NEW.class_id
    WHERE j.class_id = NEW.class_id AND j.is_ready = 1 ORDER BY j.run_at - j.priority * 600000000, j.seq LIMIT 1;
    DELETE FROM due_shares
    WHERE (namespace, queue, share, lane) = (SELECT namespace, queue, share, lane FROM placement_classes WHERE id = NEW.class_id);
    INSERT INTO due_shares (namespace, queue, share, lane, turn, place, head)
    SELECT p.namespace, p.queue, p.share, p.lane,
        coalesce((SELECT turn FROM share_turns AS s WHERE s.namespace = p.namespace AND s.queue = p.queue AND s.key = p.share), 0),
        d.place, d.head
    FROM placement_classes AS p CROSS JOIN due_classes AS d ON d.lane = p.lane AND d.wake_at = 0 AND d.share = p.share
    WHERE p.id = NEW.class_id ORDER BY d.place, d.head LIMIT 1;
END;

INSERT INTO refresh_class SELECT class_id, 0 FROM class_counts WHERE state = 'pending' AND n > 0 ORDER BY class_id;

CREATE TRIGGER due_job_added AFTER INSERT ON jobs
WHEN NEW.is_ready AND NOT EXISTS (SELECT 1 FROM due_classes WHERE class_id = NEW.class_id AND place <= NEW.run_at - NEW.priority * 600000000) BEGIN
    INSERT INTO refresh_class VALUES (NEW.class_id, NEW.updated_at);
END;

CREATE TRIGGER due_job_changed AFTER UPDATE OF is_ready, run_at, priority, class_id ON jobs
WHEN OLD.is_ready AND EXISTS (SELECT 1 FROM due_classes WHERE class_id = OLD.class_id AND head = OLD.seq)
    OR NEW.is_ready AND NOT EXISTS (SELECT 1 FROM due_classes WHERE class_id = NEW.class_id AND place < NEW.run_at - NEW.priority * 600000000) BEGIN
    INSERT INTO refresh_class VALUES (NEW.class_id, NEW.updated_at);
END;

CREATE TRIGGER due_job_moved AFTER UPDATE OF class_id ON jobs
WHEN EXISTS (SELECT 1 FROM due_classes WHERE class_id = OLD.class_id AND head = OLD.seq) BEGIN
    INSERT INTO refresh_class VALUES (OLD.class_id, NEW.updated_at), (NEW.class_id, NEW.updated_at);
END;

CREATE TRIGGER due_job_removed AFTER DELETE ON jobs WHEN OLD.is_ready BEGIN
    INSERT INTO refresh_class VALUES (OLD.class_id, 0);
END;

-- Each embedded process has its own classes, and may exit before maintenance looks for idle ones.
CREATE TRIGGER class_opened AFTER UPDATE OF is_open ON placement_classes BEGIN
    INSERT INTO refresh_class VALUES (NEW.id, 0);
END;

CREATE TRIGGER idle_class_removed BEFORE DELETE ON placement_classes BEGIN
    INSERT INTO refresh_class VALUES (OLD.id, 0);
    DELETE FROM keyed_counts WHERE namespace = OLD.namespace AND queue = OLD.queue AND n = 0;
END;

-- A class that stays awake is only slower to skip, so the work per token can be bounded.
CREATE TRIGGER tokens_taken AFTER UPDATE OF full_at ON limit_keys WHEN NEW.key <> '' AND NEW.full_at > OLD.full_at BEGIN
    INSERT INTO refresh_class
    SELECT class_id, 0 FROM class_limits INDEXED BY class_limits_pending WHERE key_id = NEW.id AND has_pending = 1 ORDER BY class_id LIMIT 8;
END;

CREATE TRIGGER tokens_returned AFTER UPDATE OF full_at, interval ON limit_keys
WHEN NEW.key <> '' AND (NEW.full_at < OLD.full_at OR NEW.interval <> OLD.interval) BEGIN
    INSERT INTO refresh_class
    SELECT x.class_id, 0 FROM class_limits AS x INDEXED BY class_limits_pending CROSS JOIN due_classes AS d ON d.class_id = x.class_id
    WHERE x.key_id = NEW.id AND x.has_pending = 1 AND d.wake_at > 0 ORDER BY x.class_id;
END;

CREATE TRIGGER burst_raised AFTER UPDATE OF burst ON limits WHEN NEW.burst > OLD.burst BEGIN
    INSERT INTO refresh_class SELECT class_id, NEW.updated_at FROM due_classes WHERE wake_at > 0 ORDER BY class_id;
END;

CREATE TRIGGER class_limits_removed AFTER DELETE ON class_limits WHEN OLD.has_pending BEGIN
    INSERT INTO refresh_class VALUES (OLD.class_id, 0);
END;

CREATE TRIGGER share_served AFTER UPDATE OF served ON shares BEGIN
    UPDATE due_shares SET turn = (SELECT turn FROM share_turns WHERE namespace = NEW.namespace AND queue = NEW.queue AND key = NEW.key)
    WHERE namespace = NEW.namespace AND queue = NEW.queue AND share = NEW.key;
END;

CREATE TRIGGER queue_served AFTER UPDATE OF served ON queues WHEN NEW.served > OLD.served BEGIN
    UPDATE due_shares SET turn = 0 WHERE (namespace, queue, share, lane) IN (
        SELECT namespace, queue, share, lane FROM due_shares INDEXED BY due_shares_ahead
        WHERE namespace = NEW.namespace AND queue = NEW.name AND turn > 0 AND turn <= NEW.served
    );
END;

-- Maintenance resets a queue's virtual time before jobs.charge can overflow. The shares keep their lead.
CREATE TRIGGER virtual_time_reset AFTER UPDATE OF served ON queues WHEN NEW.served < OLD.served BEGIN
    UPDATE shares SET served = max(0, served - OLD.served + NEW.served) WHERE namespace = NEW.namespace AND queue = NEW.name AND served > 0;
END;
