-- phase: before
-- The foreign key that `jobs.spec_id` lacks. A process may hold the id of a spec for any length of time, and the pruner may delete
-- the spec meanwhile. Triggers also bind the processes of earlier releases. A spec has a real foreign key to its placement class.

CREATE TRIGGER jobs_submitted_without_spec AFTER INSERT ON jobs WHEN NOT EXISTS (SELECT 1 FROM specs WHERE id = NEW.spec_id) BEGIN
    SELECT RAISE(ABORT, 'the spec of the job was pruned');
END;

CREATE TRIGGER jobs_moved_without_spec AFTER UPDATE OF spec_id ON jobs
WHEN NEW.spec_id <> OLD.spec_id AND NOT EXISTS (SELECT 1 FROM specs WHERE id = NEW.spec_id) BEGIN
    SELECT RAISE(ABORT, 'the spec of the job was pruned');
END;

-- No job refers to the spec with which a workflow is about to continue, so the pruner looks for it here.
CREATE INDEX job_histories_by_staged_spec ON job_histories (staged_spec) WHERE staged_spec IS NOT NULL;
