-- phase: before
-- The jobs up to last_job were stored before release 0.10. The table has one row.
CREATE TABLE old_jobs (last_job INTEGER NOT NULL PRIMARY KEY) STRICT, WITHOUT ROWID;

INSERT INTO old_jobs (last_job) SELECT coalesce(max(seq), 0) FROM jobs;

-- So were the jobs that a cluster stored while one of its nodes ran an earlier release.
CREATE TRIGGER old_node_replaced AFTER UPDATE OF version, removed_at ON nodes
WHEN OLD.removed_at IS NULL AND OLD.version GLOB '0.[0-9].*' BEGIN
    UPDATE old_jobs SET last_job = max(last_job, (SELECT coalesce(max(seq), 0) FROM jobs));
END;

-- Later jobs whose RunAge is not the current one.
CREATE TABLE old_runs (
    job INTEGER PRIMARY KEY,
    age INTEGER NOT NULL CHECK (age IN (0, 1))
) STRICT;

-- The RunAge of each job.
CREATE VIEW run_ages AS
SELECT j.seq AS job, iif(
    j.seq <= (SELECT last_job FROM old_jobs) OR EXISTS (SELECT 1 FROM nodes WHERE removed_at IS NULL AND version GLOB '0.[0-9].*'),
    0, coalesce((SELECT age FROM old_runs WHERE old_runs.job = j.seq), 2)
) AS age
FROM jobs AS j;

-- The workers of releases before 0.10.
CREATE VIEW old_sessions AS
SELECT id FROM sessions WHERE offer ->> '$.labels."blixard-0.2"' IS NOT NULL AND offer ->> '$.labels."blixard-types"' IS NULL;

CREATE TRIGGER old_run_begun AFTER INSERT ON attempts
WHEN NEW.outcome <> 'completed' AND (NEW.outcome <> 'released' OR NEW.started_at IS NOT NULL)
    AND EXISTS (SELECT 1 FROM old_sessions WHERE id = NEW.session)
BEGIN
    INSERT INTO old_runs (job, age) VALUES (NEW.job, 1) ON CONFLICT DO NOTHING;
END;

-- A parent that has read a child's result with the conversions of an earlier release must read the same in a replay.
CREATE TRIGGER old_run_inherited AFTER INSERT ON children
WHEN (SELECT age FROM run_ages WHERE job = NEW.parent) = 0
    OR EXISTS (SELECT 1 FROM jobs AS p CROSS JOIN old_sessions AS s ON s.id = p.session WHERE p.seq = NEW.parent)
BEGIN
    INSERT INTO old_runs (job, age) VALUES (NEW.child, 0) ON CONFLICT DO NOTHING;
END;

CREATE TRIGGER jobs_removed_with_age AFTER DELETE ON jobs WHEN EXISTS (SELECT 1 FROM old_runs WHERE job = OLD.seq) BEGIN
    DELETE FROM old_runs WHERE job = OLD.seq;
END;
