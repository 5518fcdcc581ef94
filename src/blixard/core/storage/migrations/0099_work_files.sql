-- phase: before
-- Whether an artifact comes from the working directory, so that other jobs do not get it as an input.
-- The name cannot tell, because a job may also write to out/work/.
ALTER TABLE artifacts ADD COLUMN is_work_file INTEGER NOT NULL DEFAULT 0;
