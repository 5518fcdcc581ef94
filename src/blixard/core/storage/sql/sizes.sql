-- Every other file may use the lists of this one.

-- list: size
-- The bytes of the large columns of the job `z`, all of which a change of the row rewrites. This reads only the row's header.
octet_length(z.arguments) + ifnull(octet_length(z.result), 0) + ifnull(octet_length(z.error), 0) + ifnull(octet_length(z.inputs), 0)
+ ifnull(octet_length(z.headers), 0) + ifnull(octet_length(z.continued_with), 0)

-- list: fits
-- Whether the jobs before `z` in the window `line` have less than :budget bytes. The first job therefore always fits.
total({size}) OVER (line ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) < :budget

-- name: measure_jobs
-- The bytes of each of the jobs :ids with its spec, as one JSON array. A missing job has 0.
-- local
SELECT json_group_array(ifnull((
    SELECT {size} + octet_length(s.body) FROM jobs AS z CROSS JOIN specs AS s ON s.id = z.spec_id
    WHERE z.namespace = :namespace AND z.id = wanted.value
), 0)) FROM json_each(:ids) AS wanted;

-- name: count_fitting_jobs
-- How many of the first jobs of :seqs fit in :budget bytes.
-- local
SELECT sum(fits) FROM (
    SELECT {fits} AS fits FROM json_each(:seqs) AS wanted LEFT JOIN jobs AS z ON z.seq = wanted.value WINDOW line AS (ORDER BY wanted.key)
);
