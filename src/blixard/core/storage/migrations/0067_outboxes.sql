-- phase: before
-- The latest report about each outbox of an installed app. body is the JSON of an OutboxReport.
CREATE TABLE outboxes (
    namespace   TEXT    NOT NULL,
    app         TEXT    NOT NULL,
    name        TEXT    NOT NULL,
    reported_at INTEGER NOT NULL,
    body        TEXT    NOT NULL,
    PRIMARY KEY (namespace, app, name)
) STRICT;
