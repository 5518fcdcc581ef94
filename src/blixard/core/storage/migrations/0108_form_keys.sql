-- phase: before
-- The dashboard's forms that were sent. `digest`: that of the form's key; `request`: a keyed digest of what was sent; `outcome`: the encrypted response, once there is one.
CREATE TABLE form_keys (
    digest     TEXT    PRIMARY KEY,
    request    TEXT    NOT NULL,
    outcome    TEXT,
    claimed_at INTEGER NOT NULL
) STRICT;
CREATE INDEX form_keys_by_time ON form_keys (claimed_at);
