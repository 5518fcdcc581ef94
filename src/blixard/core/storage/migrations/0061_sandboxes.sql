-- phase: before
-- Persistent sandboxes on workers. `body` has the whole state; the other columns repeat what queries need. `key` is the
-- sealed key of an encrypted checkpoint, and `version` makes each update conditional.
CREATE TABLE sandboxes (
    id        TEXT    NOT NULL PRIMARY KEY,
    namespace TEXT    NOT NULL,
    name      TEXT,
    holder    TEXT    NOT NULL,
    session   TEXT,
    is_ended  INTEGER NOT NULL CHECK (is_ended IN (0, 1)),
    version   INTEGER NOT NULL,
    key       TEXT,
    body      TEXT    NOT NULL
) STRICT;
CREATE INDEX sandboxes_by_name ON sandboxes (namespace, name);
CREATE UNIQUE INDEX sandboxes_unique ON sandboxes (namespace, name) WHERE is_ended = 0;
CREATE INDEX sandboxes_by_holder ON sandboxes (holder, session);

CREATE TRIGGER sandboxes_removed AFTER DELETE ON sandboxes BEGIN
    DELETE FROM blob_refs WHERE namespace = OLD.namespace AND owner = 'sandbox:' || OLD.id;
END;

-- A trigger, because a node of the previous release may be the one that removes the namespace.
CREATE TRIGGER namespaces_removed_with_sandboxes AFTER DELETE ON namespaces BEGIN
    DELETE FROM sandboxes WHERE namespace = OLD.name;
END;

-- For each directory of working copies: the latest session of its worker, and the URL of the node that has the link.
CREATE TABLE sandbox_workers (
    holder  TEXT NOT NULL PRIMARY KEY,
    session TEXT NOT NULL UNIQUE,
    node    TEXT NOT NULL,
    offer   TEXT NOT NULL
) STRICT, WITHOUT ROWID;

CREATE TRIGGER sessions_removed_with_sandboxes AFTER DELETE ON sessions BEGIN
    DELETE FROM sandbox_workers WHERE session = OLD.id;
END;
