-- phase: before
-- Workflows that continue with a new history, waits for several signals, and warnings about a job.

-- continued_after is the attempt that ended the previous history. The logs of attempts up to pruned_logs are deleted.
-- The submitted arguments stay beside continued_with, because a repeated submission of the same id is compared with them.
ALTER TABLE jobs ADD COLUMN continued_after INTEGER NOT NULL DEFAULT 0;
ALTER TABLE jobs ADD COLUMN pruned_logs INTEGER NOT NULL DEFAULT 0;
ALTER TABLE jobs ADD COLUMN continued_with TEXT;

-- names lists the signals that end a wait, and signal_name is the one that did. Both default to the step's name.
ALTER TABLE steps ADD COLUMN names TEXT;
ALTER TABLE steps ADD COLUMN signal_name TEXT;
ALTER TABLE steps ADD COLUMN object_digest TEXT;
ALTER TABLE steps ADD COLUMN counted_bytes INTEGER;
ALTER TABLE step_errors ADD COLUMN object_digest TEXT;
ALTER TABLE step_errors ADD COLUMN counted_bytes INTEGER;

-- At most one row per job. The staged columns describe the continuation that the attempt staged_by has requested.
CREATE TABLE job_histories (
    job              INTEGER PRIMARY KEY,
    step_bytes       INTEGER NOT NULL DEFAULT 0,
    code_changed_at  INTEGER NOT NULL DEFAULT 0,
    continuations    INTEGER NOT NULL DEFAULT 0,
    prune_logs_to    INTEGER,
    staged_by        INTEGER,
    staged_spec      TEXT,
    staged_unread    TEXT,
    staged_arguments TEXT
) STRICT;
CREATE INDEX job_histories_with_old_logs ON job_histories (job) WHERE prune_logs_to IS NOT NULL;

CREATE TABLE job_warnings (
    job       INTEGER NOT NULL,
    topic     TEXT    NOT NULL,
    namespace TEXT    NOT NULL,
    at        INTEGER NOT NULL,
    text      TEXT    NOT NULL,
    PRIMARY KEY (job, topic)
) STRICT, WITHOUT ROWID;
CREATE INDEX job_warnings_by_time ON job_warnings (namespace, topic, at);

CREATE TRIGGER jobs_removed_with_history AFTER DELETE ON jobs
WHEN EXISTS (SELECT 1 FROM job_histories WHERE job = OLD.seq) OR EXISTS (SELECT 1 FROM job_warnings WHERE job = OLD.seq) BEGIN
    DELETE FROM job_histories WHERE job = OLD.seq;
    DELETE FROM job_warnings WHERE job = OLD.seq;
END;

CREATE TRIGGER steps_counted AFTER INSERT ON steps WHEN NEW.counted_bytes > 0 BEGIN
    INSERT INTO job_histories (job, step_bytes) VALUES (NEW.job, NEW.counted_bytes)
    ON CONFLICT (job) DO UPDATE SET step_bytes = step_bytes + excluded.step_bytes;
END;

CREATE TRIGGER step_errors_counted AFTER INSERT ON step_errors WHEN NEW.counted_bytes > 0 BEGIN
    INSERT INTO job_histories (job, step_bytes) VALUES (NEW.job, NEW.counted_bytes)
    ON CONFLICT (job) DO UPDATE SET step_bytes = step_bytes + excluded.step_bytes;
END;

-- A consumed signal keeps only its key, since its wait has a copy of the rest. No wait has an empty name, so older servers skip it too.
UPDATE job_signals SET name = '', value = 'null' WHERE seq IN (SELECT signal FROM steps);
CREATE TRIGGER steps_signalled AFTER UPDATE OF signal ON steps WHEN NEW.signal IS NOT NULL BEGIN
    UPDATE job_signals SET name = '', value = 'null' WHERE seq = NEW.signal;
END;

DROP TRIGGER job_signals_added;
CREATE TRIGGER job_signals_added AFTER INSERT ON job_signals BEGIN
    UPDATE jobs SET run_at = NEW.created_at, is_ready = 1, updated_at = NEW.created_at
    WHERE seq = NEW.job AND state = 'pending' AND outcome IS 'suspended' AND EXISTS (
        SELECT 1 FROM steps AS s INDEXED BY steps_open WHERE s.job = NEW.job AND s.ended_at IS NULL AND s.kind = 'wait'
            AND NEW.name IN (SELECT value FROM json_each(coalesce(s.names, json_array(s.name))))
    );
END;

DROP TRIGGER jobs_suspended;
CREATE TRIGGER jobs_suspended AFTER UPDATE OF state ON jobs WHEN NEW.state = 'pending' AND NEW.outcome IS 'suspended' BEGIN
    UPDATE jobs SET run_at = (
        SELECT due FROM (
            SELECT 1 AS is_named, iif(
                min(d.parent_state IS NOT NULL) OR max(d.is_sufficient AND d.parent_state IS NOT NULL), NEW.updated_at, 9007199254740992
            ) AS due
            FROM dependencies AS d WHERE NEW.has_dependents = 1 AND d.child = NEW.seq AND d.attempt = NEW.attempt GROUP BY d.child
            UNION ALL
            SELECT s.awaited_by IS NEW.attempt, CASE
                WHEN s.kind = 'wait' AND EXISTS (
                    SELECT 1 FROM json_each(coalesce(s.names, json_array(s.name))) AS n
                    CROSS JOIN job_signals AS g ON g.job = s.job AND g.name = n.value
                ) THEN NEW.updated_at
                ELSE coalesce(s.wake_at, 9007199254740992)
            END
            FROM steps AS s INDEXED BY steps_open WHERE s.job = NEW.seq AND s.ended_at IS NULL
        )
        ORDER BY is_named DESC, due LIMIT 1
    )
    WHERE seq = NEW.seq;
    UPDATE jobs SET is_ready = run_at <= NEW.updated_at WHERE seq = NEW.seq;
    UPDATE job_histories SET
        continuations = continuations + 1, step_bytes = 0, prune_logs_to = iif(staged_by > 100, staged_by - 100, NULL),
        staged_by = NULL, staged_spec = NULL, staged_unread = NULL, staged_arguments = NULL
    WHERE job = NEW.seq AND staged_by = NEW.attempt;
END;

-- The commit that ends the attempt resets the history, so an earlier crash only replays the old one. The latest 100 attempts
-- and the keys of the latest 10,000 consumed signals stay.
CREATE TRIGGER jobs_continued AFTER UPDATE OF continuations ON job_histories BEGIN
    UPDATE jobs SET continued_after = OLD.staged_by, continued_with = OLD.staged_arguments, failures = 0, lost = 0, spec_id = coalesce(
        (SELECT p.id FROM specs AS p WHERE p.namespace = jobs.namespace AND p.digest = OLD.staged_spec AND p.class_id = jobs.class_id), spec_id
    )
    WHERE seq = NEW.job;
    UPDATE job_signals SET (name, value) = (SELECT coalesce(s.signal_name, s.name), s.value FROM steps AS s WHERE s.signal = job_signals.seq)
    WHERE seq IN (SELECT signal FROM steps WHERE job = NEW.job AND position IN (SELECT value FROM json_each(OLD.staged_unread)));
    DELETE FROM blob_refs WHERE namespace = (SELECT namespace FROM jobs WHERE seq = NEW.job) AND owner = 'steps:' || NEW.job;
    DELETE FROM steps WHERE job = NEW.job AND position >= 0;
    DELETE FROM step_errors WHERE job = NEW.job;
    DELETE FROM journal WHERE job = NEW.job;
    DELETE FROM children WHERE parent = NEW.job;
    DELETE FROM job_warnings WHERE job = NEW.job AND topic = 'limit';
    DELETE FROM attempts WHERE job = NEW.job AND attempt <= NEW.prune_logs_to;
    DELETE FROM artifacts WHERE job = NEW.job AND attempt <= NEW.prune_logs_to;
    DELETE FROM job_signals WHERE job = NEW.job AND name = '' AND seq <= (
        SELECT seq FROM job_signals WHERE job = NEW.job AND name = '' ORDER BY seq DESC LIMIT 1 OFFSET 10000
    );
END;

CREATE VIEW long_run_classes AS SELECT id FROM placement_classes WHERE labels ->> '$."blixard-long-runs"' IS NOT NULL;

-- Release 0.4 drops the label when it adopts or reopens a job, and would then run it with its original arguments. Skip such a job.
-- Adoption has already moved it between the counters, so move it back.
CREATE TRIGGER long_run_kept BEFORE UPDATE OF class_id ON jobs
WHEN EXISTS (SELECT 1 FROM long_run_classes WHERE id = OLD.class_id) AND NOT EXISTS (SELECT 1 FROM long_run_classes WHERE id = NEW.class_id) BEGIN
    UPDATE class_counts SET n = n + iif(class_id = OLD.class_id, 1, -1)
    WHERE class_id IN (OLD.class_id, NEW.class_id) AND state = OLD.state AND OLD.state IN ('pending', 'blocked');
    SELECT RAISE(IGNORE);
END;
