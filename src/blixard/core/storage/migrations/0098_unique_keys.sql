-- phase: before
-- The unique key that a job no longer holds. A retry takes it again. Earlier releases kept no such record.
CREATE TABLE released_keys (
    job INTEGER PRIMARY KEY,
    key TEXT    NOT NULL
) STRICT;

CREATE TRIGGER jobs_released_key AFTER UPDATE OF unique_key ON jobs
WHEN OLD.unique_key IS NOT NULL AND NEW.unique_key IS NULL AND NEW.state <> 'completed' BEGIN
    INSERT INTO released_keys (job, key) VALUES (NEW.seq, OLD.unique_key) ON CONFLICT DO NOTHING;
END;

CREATE TRIGGER jobs_removed_with_key AFTER DELETE ON jobs WHEN OLD.unique_scope IS NOT NULL BEGIN
    DELETE FROM released_keys WHERE job = OLD.seq;
END;

-- The cancelled descendants of a retried workflow that had to wait for its turn in a sequence. Its next attempt reopens them.
CREATE TABLE deferred_retries (
    workflow INTEGER NOT NULL,
    job      INTEGER NOT NULL,
    PRIMARY KEY (workflow, job)
) STRICT, WITHOUT ROWID;

CREATE TRIGGER jobs_removed_with_deferred_retries AFTER DELETE ON jobs WHEN OLD.after IS NOT NULL BEGIN
    DELETE FROM deferred_retries WHERE workflow = OLD.seq;
END;
