-- phase: before
-- Release 0.10 does not read this view.
DROP VIEW long_run_classes;
