-- phase: before
-- Whether an owner has run `namespace set default --unrestricted`. Without that, `is_restricted` is 0 too.
ALTER TABLE namespaces ADD COLUMN is_unrestricted INTEGER NOT NULL DEFAULT 0 CHECK (is_unrestricted IN (0, 1));

-- `default` has a row only after an owner's change. One that lists a path or host may come from that option alone.
UPDATE namespaces SET is_unrestricted = 1 WHERE name = 'default' AND is_restricted = 0 AND grants = '{}';
