-- phase: before
-- Whether a token is an E2B API key (see E2bUse). Earlier releases did not record this.
ALTER TABLE tokens ADD COLUMN e2b TEXT NOT NULL DEFAULT 'unknown';
