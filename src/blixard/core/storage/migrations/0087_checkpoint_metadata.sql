-- phase: before
-- A checkpoint's time, its metadata, and the part of the job's stream that it keeps.

ALTER TABLE job_checkpoints ADD COLUMN saved_at INTEGER;

-- JSON that only the job reads: its place in the history, and the links, modes and times of its files.
ALTER TABLE job_checkpoints ADD COLUMN metadata TEXT;

-- The checkpoint keeps the first stream_length values of the attempt stream_attempt.
ALTER TABLE job_checkpoints ADD COLUMN stream_attempt INTEGER NOT NULL DEFAULT 0;
ALTER TABLE job_checkpoints ADD COLUMN stream_length INTEGER NOT NULL DEFAULT 0;

-- Release 0.6 replaces only the files, which the other columns then no longer describe. Later releases always raise saved_at.
CREATE TRIGGER job_checkpoints_outdated AFTER UPDATE OF files ON job_checkpoints WHEN NEW.saved_at = OLD.saved_at BEGIN
    UPDATE job_checkpoints SET saved_at = NULL, metadata = NULL, stream_length = 0 WHERE job = NEW.job;
END;
