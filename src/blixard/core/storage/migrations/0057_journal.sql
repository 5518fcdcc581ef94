-- phase: before
-- What each run of a workflow has done and observed, in order; see sdk/replay/DESIGN.md. total: bytes up to here.
CREATE TABLE journal (
    job      INTEGER NOT NULL,
    position INTEGER NOT NULL,
    kind     TEXT    NOT NULL,
    key      TEXT    NOT NULL,
    total    INTEGER NOT NULL,
    value    TEXT    NOT NULL,
    PRIMARY KEY (job, position)
) STRICT, WITHOUT ROWID;

-- The errors of steps have their own table, because release 0.3 would take a row in steps for a result.
CREATE TABLE step_errors (
    job        INTEGER NOT NULL,
    position   INTEGER NOT NULL,
    name       TEXT    NOT NULL,
    digest     TEXT    NOT NULL,
    is_retried INTEGER NOT NULL DEFAULT 0,
    error      TEXT    NOT NULL,
    PRIMARY KEY (job, position)
) STRICT, WITHOUT ROWID;

-- digest identifies the arguments. awaited_by is the attempt of a workflow that was suspended for this sleep or wait.
-- The earliest timer of a suspended workflow is a sleep at position -1.
ALTER TABLE steps ADD COLUMN digest TEXT;
ALTER TABLE steps ADD COLUMN awaited_by INTEGER;

-- Whether this wait resumes the workflow even if others are still open.
ALTER TABLE dependencies ADD COLUMN is_sufficient INTEGER NOT NULL DEFAULT 0;

-- Submissions, claims and completions do not assign failures, so they do not pay for this trigger.
CREATE TRIGGER jobs_retried AFTER UPDATE OF failures ON jobs
WHEN NEW.finished_at IS NULL AND (OLD.finished_at IS NOT NULL OR NEW.failures > OLD.failures) BEGIN
    UPDATE step_errors SET is_retried = 1 WHERE job = NEW.seq;
    INSERT INTO journal (job, position, kind, key, total, value)
    SELECT job, position + 1, 'new_code', '', total + 32, 'null' FROM journal
    WHERE job = NEW.seq AND (SELECT count(DISTINCT body ->> '$.payload.bundle') FROM specs WHERE id IN (OLD.spec_id, NEW.spec_id)) > 1
    ORDER BY position DESC LIMIT 1;
    INSERT INTO journal (job, position, kind, key, total, value)
    SELECT job, position + 1, 'retry', '', total + 32, 'null' FROM journal WHERE job = NEW.seq ORDER BY position DESC LIMIT 1;
END;

DROP TRIGGER jobs_removed_with_steps;
CREATE TRIGGER jobs_removed_with_steps AFTER DELETE ON jobs
WHEN EXISTS (SELECT 1 FROM steps WHERE job = OLD.seq) OR EXISTS (SELECT 1 FROM step_errors WHERE job = OLD.seq)
    OR EXISTS (SELECT 1 FROM journal WHERE job = OLD.seq)
BEGIN
    DELETE FROM blob_refs WHERE namespace = OLD.namespace AND owner = 'steps:' || OLD.seq;
    DELETE FROM steps WHERE job = OLD.seq;
    DELETE FROM step_errors WHERE job = OLD.seq;
    DELETE FROM journal WHERE job = OLD.seq;
END;

DROP TRIGGER waits_settled;
CREATE TRIGGER waits_settled AFTER UPDATE OF parent_state ON dependencies
WHEN NEW.attempt IS NOT NULL AND NEW.parent_state IS NOT NULL BEGIN
    UPDATE jobs SET run_at = NEW.settled_at, is_ready = 1, updated_at = NEW.settled_at
    WHERE seq = NEW.child AND state = 'pending' AND outcome IS 'suspended' AND attempt = NEW.attempt AND is_ready = 0 AND (
        NEW.is_sufficient OR NOT EXISTS (
            SELECT 1 FROM dependencies AS d INDEXED BY dependencies_open_waits
            WHERE d.child = NEW.child AND d.attempt IS NOT NULL AND d.parent_state IS NULL
        )
    );
END;

-- What the attempt has named takes precedence: a retried workflow may have an overdue sleep that it has not reached again.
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
                    SELECT 1 FROM job_signals AS g WHERE g.job = s.job AND g.name = s.name
                        AND NOT EXISTS (SELECT 1 FROM steps AS t WHERE t.signal = g.seq)
                ) THEN NEW.updated_at
                ELSE coalesce(s.wake_at, 9007199254740992)
            END
            FROM steps AS s WHERE s.job = NEW.seq AND s.ended_at IS NULL
        )
        ORDER BY is_named DESC, due LIMIT 1
    )
    WHERE seq = NEW.seq;
    UPDATE jobs SET is_ready = run_at <= NEW.updated_at WHERE seq = NEW.seq;
END;

-- Workers of release 0.3 would ignore the journal. The new label follows the old one in the sorted JSON.
UPDATE placement_classes
SET labels = replace(labels, '"blixard-workflow":"yes"', '"blixard-workflow":"yes","blixard-workflow-journal":"yes"')
WHERE instr(labels, '"blixard-workflow":"yes"');
