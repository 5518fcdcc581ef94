-- phase: before
-- A store and all its copies have the same origin. Every release has recorded the microsecond of its first migration,
-- so copies that were made before this migration agree too.
INSERT OR IGNORE INTO store_facts (name, value)
SELECT 'created_at', applied_at FROM schema_migrations WHERE number = 1;
