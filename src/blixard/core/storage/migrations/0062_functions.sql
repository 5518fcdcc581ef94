-- phase: before
-- Deployed functions. A row is never updated: a deploy replaces all rows of its app.
-- parameters and blobs are JSON arrays, and body is the JSON of a FunctionDefinition.
CREATE TABLE functions (
    namespace   TEXT    NOT NULL,
    name        TEXT    NOT NULL,
    app         TEXT    NOT NULL,
    deployed_at INTEGER NOT NULL,
    parameters  TEXT    NOT NULL,
    blobs       TEXT    NOT NULL,
    body        TEXT    NOT NULL,
    PRIMARY KEY (namespace, name)
) STRICT;

CREATE TRIGGER functions_added AFTER INSERT ON functions BEGIN
    INSERT INTO blob_refs (digest, namespace, owner)
    SELECT DISTINCT value, NEW.namespace, 'function:' || NEW.name FROM json_each(NEW.blobs);
END;

CREATE TRIGGER functions_removed AFTER DELETE ON functions BEGIN
    DELETE FROM blob_refs WHERE namespace = OLD.namespace AND owner = 'function:' || OLD.name;
END;
