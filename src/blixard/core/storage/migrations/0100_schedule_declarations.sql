-- phase: before
-- The app and module that declared a schedule, as JSON. It is not part of the body, which release 0.9 would reject.
ALTER TABLE schedules ADD COLUMN declaration TEXT;
