-- phase: before
-- unstarted_claims: claims that a worker released without starting the job. The job does not see them as attempts.
ALTER TABLE jobs ADD COLUMN unstarted_claims INTEGER;

-- scheduled_root: for a descendant of a schedule's job, the id of that job, which contains its tick.
ALTER TABLE jobs ADD COLUMN scheduled_root TEXT;

DROP TRIGGER jobs_child_submitted;
CREATE TRIGGER jobs_child_submitted AFTER INSERT ON jobs WHEN NEW.parent IS NOT NULL BEGIN
    UPDATE jobs SET has_dependents = 1 WHERE seq = NEW.parent AND has_dependents = 0;
    INSERT INTO children (parent, child) VALUES (NEW.parent, NEW.seq);
    UPDATE jobs SET scheduled_root = (SELECT coalesce(p.scheduled_root, p.id) FROM jobs AS p WHERE p.seq = NEW.parent)
    WHERE seq = NEW.seq
        AND (SELECT substr(coalesce(p.scheduled_root, p.id), 1, 4) FROM jobs AS p WHERE p.seq = NEW.parent) = 'sch_';
END;
