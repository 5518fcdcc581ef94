-- phase: before
-- NULL unless server.declared_tokens has listed the token. 'withdrawn' means revoked only because its entry was removed.
ALTER TABLE tokens ADD COLUMN declared TEXT CHECK (declared IN ('yes', 'withdrawn'));
