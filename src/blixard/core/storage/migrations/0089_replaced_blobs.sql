-- phase: before
-- The files of replaced large checkpoints, which have a shorter grace period than other unreferenced blobs.

CREATE TABLE replaced_blobs (
    digest      TEXT    PRIMARY KEY,
    replaced_at INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

CREATE INDEX replaced_blobs_by_time ON replaced_blobs (replaced_at);

-- A large checkpoint has a file above 256 MiB, or more than 1 GiB in total. Files of up to 1 MiB are not worth a row.
CREATE TRIGGER job_checkpoints_superseded AFTER UPDATE OF files ON job_checkpoints
WHEN NEW.saved_at > OLD.saved_at
    AND (SELECT max(value ->> 'size') > 268435456 OR sum(value ->> 'size') > 1073741824 FROM json_each(OLD.files))
BEGIN
    INSERT INTO replaced_blobs (digest, replaced_at)
    SELECT value ->> 'digest', NEW.saved_at FROM json_each(OLD.files)
    WHERE value ->> 'size' > 1048576 AND value ->> 'digest' NOT IN (SELECT kept.value ->> 'digest' FROM json_each(NEW.files) AS kept)
    ORDER BY key
    ON CONFLICT (digest) DO UPDATE SET replaced_at = max(replaced_at, excluded.replaced_at);
END;
