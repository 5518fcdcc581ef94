-- phase: before
-- A pause also holds its function's jobs whose names Blixard has derived: the children of job.submit, and FILE.py:FUNCTION.

-- The functions that run under each name. Blixard's own, such as the one that runs every Celery task, identify nothing.
CREATE VIEW named_functions (namespace, name, function) AS
SELECT * FROM (
    SELECT namespace, name, body ->> '$.payload.function' AS function FROM specs
    UNION ALL
    SELECT namespace, name, body ->> '$.spec.payload.function' FROM functions
    UNION ALL
    SELECT namespace, body ->> '$.spec.name', body ->> '$.spec.payload.function' FROM schedules
    UNION ALL
    SELECT namespace, body ->> '$.spec.name', body ->> '$.spec.payload.function' FROM triggers
)
WHERE function GLOB '*:*' AND function NOT GLOB 'blixard.*';

-- Those of the paused name, as a JSON array. They are stored, because a pause may outlast the specs.
ALTER TABLE function_pauses ADD COLUMN functions TEXT NOT NULL DEFAULT '[]';

UPDATE function_pauses SET scan_at = 0, scan_seq = 0, functions = (
    SELECT json_group_array(DISTINCT f.function) FROM named_functions AS f WHERE f.namespace = function_pauses.namespace AND f.name = function_pauses.name
)
WHERE paused_at IS NOT NULL;

-- The pauses that apply to each job. Release 0.6.0 needs spec_pauses.
CREATE VIEW job_pauses AS
SELECT j.seq, p.id, p.name, p.paused_at
FROM jobs AS j CROSS JOIN specs AS s ON s.id = j.spec_id CROSS JOIN function_pauses AS p ON p.namespace = s.namespace
WHERE p.paused_at IS NOT NULL AND (
    p.name = s.name
    OR (s.name GLOB '*.py:*' OR j.parent IS NOT NULL AND (SELECT is_inheriting FROM children WHERE parent = j.parent AND child = j.seq))
        AND instr(p.functions, '"' || (s.body ->> '$.payload.function') || '"')
);

DROP TRIGGER job_held;

CREATE TRIGGER job_held INSTEAD OF INSERT ON hold_job WHEN EXISTS (SELECT 1 FROM job_pauses WHERE seq = NEW.seq) BEGIN
    UPDATE jobs SET is_ready = 0, held_by = (SELECT min(id) FROM job_pauses WHERE seq = NEW.seq) WHERE seq = NEW.seq AND is_ready = 1;
END;
