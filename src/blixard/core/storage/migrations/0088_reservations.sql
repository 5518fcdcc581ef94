-- phase: before
-- A node of release 0.7.0 neither reads nor writes this table, so the workers that it serves reserve nothing.

-- The large job, if any, for which a worker holds back a namespace's smaller ones. reserved_at is NULL after a lapse, and
-- outlasting lists the ids of the jobs that kept running throughout the reservation that lapsed.
CREATE TABLE reservations (
    session     TEXT NOT NULL,
    namespace   TEXT NOT NULL,
    job         INTEGER,
    reserved_at INTEGER,
    outlasting  TEXT NOT NULL,
    PRIMARY KEY (session, namespace)
) STRICT, WITHOUT ROWID;

CREATE INDEX reservations_by_job ON reservations (job) WHERE job IS NOT NULL;

CREATE TRIGGER session_reservations_removed AFTER DELETE ON sessions BEGIN
    DELETE FROM reservations WHERE session = OLD.id;
END;
