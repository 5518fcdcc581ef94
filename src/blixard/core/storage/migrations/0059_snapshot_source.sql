-- phase: before
-- The sandbox from which a snapshot was taken.
ALTER TABLE images ADD COLUMN sandbox TEXT;
