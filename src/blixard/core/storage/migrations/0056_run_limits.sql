-- phase: before
-- Limits cover a workflow's whole run. Everything is derived from the jobs, so no transition has to release a place.

CREATE INDEX jobs_pending_parents ON jobs (class_id) WHERE has_dependents = 1 AND attempt > 0 AND parent IS NULL AND state = 'pending';
CREATE INDEX jobs_ready_in_runs ON jobs (class_id, run_at - priority * 600000000) WHERE is_ready = 1 AND (parent IS NOT NULL OR attempt > 0);

CREATE VIEW workflow_classes AS SELECT id FROM placement_classes WHERE labels ->> '$."blixard-workflow"' IS NOT NULL;

-- Top-level runs that count against concurrency limits without a lease: they have unfinished children, or are about to
-- continue after waiting for children or losing their worker.
CREATE VIEW holding_runs AS
SELECT j.seq, j.id, j.class_id FROM jobs AS j
WHERE j.has_dependents = 1 AND j.attempt > 0 AND j.parent IS NULL AND j.state = 'pending'
    AND EXISTS (SELECT 1 FROM workflow_classes AS w WHERE w.id = j.class_id)
    AND (
        EXISTS (SELECT 1 FROM jobs AS c WHERE c.parent = j.seq AND c.parent IS NOT NULL AND c.finished_at IS NULL)
        OR j.is_ready = 1 AND j.outcome IN ('released', 'lost')
        OR EXISTS (
            -- A wait is settled in a later commit than the end of its child.
            SELECT 1 FROM dependencies AS d WHERE d.child = j.seq AND d.attempt = j.attempt AND (j.is_ready = 1 OR d.parent_state IS NULL)
        )
    );

CREATE VIEW held_places AS
SELECT x.key_id, h.seq, h.id FROM class_limits AS x CROSS JOIN holding_runs AS h ON h.class_id = x.class_id;

-- Due jobs that may be claimed although a new job of their class may not. Children and holding runs ignore held places,
-- and a workflow that resumes takes no rate token.
CREATE VIEW continuing_jobs AS
SELECT j.seq, j.class_id, j.run_at - j.priority * 600000000 AS place,
    j.parent IS NOT NULL OR EXISTS (SELECT 1 FROM holding_runs AS h WHERE h.seq = j.seq) AS has_place,
    j.attempt > 0 AND EXISTS (SELECT 1 FROM workflow_classes AS w WHERE w.id = j.class_id) AND coalesce((
        SELECT a.outcome IN ('suspended', 'lost') FROM attempts AS a WHERE a.job = j.seq AND a.outcome <> 'released'
        ORDER BY a.attempt DESC LIMIT 1
    ), 0) AS has_token
FROM jobs AS j WHERE j.is_ready = 1 AND (j.parent IS NOT NULL OR j.attempt > 0);
