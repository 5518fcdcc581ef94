-- phase: before
-- headers: a JSON object of strings, or NULL if the job has none.
ALTER TABLE jobs ADD COLUMN headers TEXT;
