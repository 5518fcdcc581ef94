-- phase: before
-- Top-level jobs that ignore held places as children do, because the children of a workflow that holds a place wait for them.
-- Maintenance derives the rows. A row whose job has ended or moved to another class has no effect.
CREATE TABLE place_borrowers (
    job      INTEGER PRIMARY KEY,
    class_id INTEGER NOT NULL
) STRICT;

CREATE INDEX place_borrowers_by_class ON place_borrowers (class_id);

DROP VIEW continuing_jobs;

-- Due jobs that may be claimed although a new job of their class may not. Children, holding runs and borrowers ignore held places,
-- and a workflow that resumes takes no rate token. The second part has the borrowers that the index jobs_ready_in_runs lacks.
-- SQLite merges the parts without sorting the first only if a query selects all the columns that it orders by.
CREATE VIEW continuing_jobs AS
SELECT j.seq, j.class_id, j.run_at - j.priority * 600000000 AS place,
    j.parent IS NOT NULL OR EXISTS (SELECT 1 FROM holding_runs AS h WHERE h.seq = j.seq)
        OR EXISTS (SELECT 1 FROM place_borrowers WHERE job = j.seq) AS has_place,
    j.attempt > 0 AND EXISTS (SELECT 1 FROM workflow_classes AS w WHERE w.id = j.class_id) AND coalesce((
        SELECT a.outcome IN ('suspended', 'lost') FROM attempts AS a WHERE a.job = j.seq AND a.outcome <> 'released'
        ORDER BY a.attempt DESC LIMIT 1
    ), 0) AS has_token
FROM jobs AS j WHERE j.is_ready = 1 AND (j.parent IS NOT NULL OR j.attempt > 0)
UNION ALL
SELECT borrower.job, borrower.class_id, j.run_at - j.priority * 600000000, 1, 0
FROM place_borrowers AS borrower CROSS JOIN jobs AS j ON j.seq = borrower.job
WHERE +j.class_id = borrower.class_id AND +j.is_ready = 1 AND j.attempt = 0;
