-- phase: before
-- Also stop the children whose error says that running them again could repeat a side effect.
DROP VIEW stopped_children;

-- Children that only a user's retry reopens: a user cancelled them, they failed with one of STOP_CLASSES, or they have
-- at_most_once and an attempt was interrupted.
CREATE VIEW stopped_children AS
SELECT k.parent, k.child FROM children AS k CROSS JOIN jobs AS j ON j.seq = k.child
WHERE j.cancel_requested_at IS NOT NULL AND NOT k.is_cancelled_by_parent
        AND coalesce(j.error ->> 'type', '') NOT IN ('ParentCancelled', 'OverLimit')
    OR j.finished_at IS NOT NULL AND j.outcome = 'failed' AND EXISTS (
        SELECT 1 FROM json_each(j.error, '$.classes')
        WHERE value IN ('blixard.errors.UnsafeRun', 'blixard.errors.ValueRefused', 'blixard.errors.StepChanged')
    )
    OR (SELECT body ->> '$.at_most_once' FROM specs WHERE id = j.spec_id) AND (
        j.lost > 0 OR j.cancel_requested_at IS NOT NULL AND j.started_at IS NOT NULL
            AND NOT EXISTS (SELECT 1 FROM attempts AS a WHERE a.job = j.seq AND a.attempt = j.attempt AND a.outcome <> 'cancelled')
    );
