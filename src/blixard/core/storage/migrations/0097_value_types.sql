-- phase: before
-- The types that are stored beside the plain JSON of a value. Most values have none.
CREATE TABLE argument_types (
    job   INTEGER PRIMARY KEY,
    types TEXT    NOT NULL
) STRICT;

-- A row is written before its attempt completes, so it applies only if that attempt is the job's last.
CREATE TABLE result_types (
    job     INTEGER PRIMARY KEY,
    attempt INTEGER NOT NULL,
    types   TEXT    NOT NULL
) STRICT;

CREATE TRIGGER jobs_removed_with_types AFTER DELETE ON jobs
WHEN EXISTS (SELECT 1 FROM argument_types WHERE job = OLD.seq) OR EXISTS (SELECT 1 FROM result_types WHERE job = OLD.seq) BEGIN
    DELETE FROM argument_types WHERE job = OLD.seq;
    DELETE FROM result_types WHERE job = OLD.seq;
END;

ALTER TABLE steps ADD COLUMN types TEXT;
ALTER TABLE job_signals ADD COLUMN types TEXT;
ALTER TABLE stream_values ADD COLUMN types TEXT;
ALTER TABLE job_histories ADD COLUMN staged_types TEXT;
ALTER TABLE job_histories ADD COLUMN continued_types TEXT;

CREATE TRIGGER jobs_continued_with_types AFTER UPDATE OF continuations ON job_histories BEGIN
    UPDATE job_histories SET continued_types = OLD.staged_types WHERE job = NEW.job;
END;
