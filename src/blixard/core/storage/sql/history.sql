-- name: find_history_place
-- The last event that was counted, and the newest that there is. The write that follows checks the place again, and no copy has a later event
-- without all earlier ones.
-- quick
-- local
SELECT place, (SELECT max(seq) FROM events) FROM history_place;

-- name: find_event_minute
-- When an event was, or the next one that is kept.
-- quick
-- local
SELECT at / 60000000 FROM events WHERE seq >= :seq ORDER BY seq LIMIT 1;

-- name: count_events
-- How often what happened in the events of (:after, :last], by series (of removed jobs: by namespace) and minute. What happened is one number, since
-- grouping by three columns more costs as much as all the rest: the measure, 10 * (bucket of the time waited + 1), 10000 * (bucket of the time run + 1).
-- A job that waited for others was due when the last of them had ended. LIMIT -1 keeps the inner query one of its own: otherwise each row is sorted
-- with all columns that the number is made of. The two most frequent types are left out first, which spares the join. Where thousands of jobs end
-- in a second, most have run for less than a millisecond: they need no look at the bounds.
-- Tenants each have a spec, but share a series, so the limit applies after their counts are merged. The oldest specs come first.
-- local
WITH occurrences AS (
    SELECT coalesce(j.spec_id, e.namespace) AS source, e.at / 60000000 AS minute, CASE e.type
        WHEN 'submitted' THEN 0
        WHEN 'completed' THEN 1 + coalesce(10 + 10 * (
            SELECT bucket FROM history_bounds WHERE bound <= j.started_at - iif(
                j.after IS NULL, j.run_at,
                max(j.run_at, coalesce((SELECT max(u.at) FROM events AS u WHERE u.job = j.seq AND u.type = 'unblocked'), 0))
            ) ORDER BY bound DESC LIMIT 1
        ), 0) + iif(j.finished_at - j.started_at < 1000, 10000, coalesce(10000 + 10000 * (
            SELECT bucket FROM history_bounds WHERE bound <= j.finished_at - j.started_at ORDER BY bound DESC LIMIT 1
        ), 0))
        WHEN 'failed' THEN 2 + coalesce(10 + 10 * (
            SELECT bucket FROM history_bounds WHERE bound <= j.started_at - iif(
                j.after IS NULL, j.run_at,
                max(j.run_at, coalesce((SELECT max(u.at) FROM events AS u WHERE u.job = j.seq AND u.type = 'unblocked'), 0))
            ) ORDER BY bound DESC LIMIT 1
        ), 0) + coalesce(10000 + 10000 * (
            SELECT bucket FROM history_bounds
            WHERE bound <= (SELECT a.finished_at FROM attempts AS a WHERE a.job = e.job AND a.attempt = e.attempt) - j.started_at
            ORDER BY bound DESC LIMIT 1
        ), 0)
        WHEN 'cancelled' THEN 3
        WHEN 'retried' THEN 4
        WHEN 'lost' THEN 5
    END AS happened
    FROM events AS e LEFT JOIN jobs AS j ON j.seq = e.job
    WHERE e.seq > :after AND e.seq <= :last AND e.type <> 'claimed' AND e.type <> 'started'
    LIMIT -1
),
by_spec AS (SELECT source, minute, happened, count(*) AS n FROM occurrences WHERE happened IS NOT NULL GROUP BY 1, 2, 3)
SELECT coalesce(specs.namespace, source), coalesce(c.queue, ''), coalesce(specs.name, ''), minute, happened, sum(n)
FROM by_spec
LEFT JOIN specs ON specs.id = source AND typeof(source) = 'integer'
LEFT JOIN placement_classes AS c ON c.id = specs.class_id
GROUP BY 1, 2, 3, 4, 5 ORDER BY min(specs.id) LIMIT :limit;

-- name: list_history_names
-- The names in :queues that are counted already in some minutes and hours.
-- local
SELECT 1, m.minute, s.namespace, s.queue, s.name
FROM json_each(:minutes) AS wanted CROSS JOIN history_minutes AS m ON m.minute = wanted.value CROSS JOIN history_series AS s ON s.id = m.series
WHERE s.name <> '' AND +s.queue IN (SELECT value FROM json_each(:queues))
UNION
SELECT 60, h.hour, s.namespace, s.queue, s.name
FROM json_each(:hours) AS wanted CROSS JOIN history_hours AS h ON h.hour = wanted.value CROSS JOIN history_series AS s ON s.id = h.series
WHERE s.name <> '' AND +s.queue IN (SELECT value FROM json_each(:queues));

-- name: move_history_place
-- Fail, and with it the transaction, if another process has counted these events.
INSERT INTO history_place (slot, place)
VALUES (1, (SELECT :last FROM history_place WHERE place = :after))
ON CONFLICT (slot) DO UPDATE SET place = excluded.place;

-- name: add_history_series
-- What is counted together: [[namespace, queue, name, [[minute or hour, measure, n], …]], …].
INSERT INTO history_series (namespace, queue, name, last_hour)
SELECT value ->> 0, value ->> 1, value ->> 2, :hour FROM json_each(:counts) WHERE true ORDER BY key
ON CONFLICT (namespace, queue, name) DO UPDATE SET last_hour = excluded.last_hour WHERE last_hour < excluded.last_hour;

-- name: add_to_history_minutes
-- Add to the counters by minute.
INSERT INTO history_minutes (minute, series, measure, n)
SELECT c.value ->> 0, s.id, c.value ->> 1, c.value ->> 2
FROM json_each(:counts) AS counted
CROSS JOIN history_series AS s ON s.namespace = counted.value ->> 0 AND s.queue = counted.value ->> 1 AND s.name = counted.value ->> 2
CROSS JOIN json_each(counted.value, '$[3]') AS c
WHERE true ORDER BY counted.key, c.key
ON CONFLICT (minute, series, measure) DO UPDATE SET n = n + excluded.n;

-- name: add_to_history_hours
-- Add to the counters by hour.
INSERT INTO history_hours (hour, series, measure, n)
SELECT c.value ->> 0, s.id, c.value ->> 1, c.value ->> 2
FROM json_each(:counts) AS counted
CROSS JOIN history_series AS s ON s.namespace = counted.value ->> 0 AND s.queue = counted.value ->> 1 AND s.name = counted.value ->> 2
CROSS JOIN json_each(counted.value, '$[3]') AS c
WHERE true ORDER BY counted.key, c.key
ON CONFLICT (hour, series, measure) DO UPDATE SET n = n + excluded.n;

-- name: sum_history_minutes
-- Counters in intervals of :width minutes in [:since, :until): interval number, measure, sum. A minute without jobs has no rows and costs one seek.
-- local
WITH RECURSIVE minutes (at) AS (SELECT :since UNION ALL SELECT at + 1 FROM minutes WHERE at + 1 < :until)
SELECT (at - :since) / :width, m.measure, sum(m.n)
FROM history_series AS s CROSS JOIN minutes CROSS JOIN history_minutes AS m ON m.minute = at AND m.series = s.id
WHERE s.namespace = :namespace AND s.queue = :queue AND s.name = ''
GROUP BY 1, 2;

-- name: sum_history_hours
-- Counters in intervals of hours, as sum_minutes.
-- local
WITH RECURSIVE hours (at) AS (SELECT :since UNION ALL SELECT at + 1 FROM hours WHERE at + 1 < :until)
SELECT (at - :since) / :width, h.measure, sum(h.n)
FROM history_series AS s CROSS JOIN hours CROSS JOIN history_hours AS h ON h.hour = at AND h.series = s.id
WHERE s.namespace = :namespace AND s.queue = :queue AND s.name = ''
GROUP BY 1, 2;

-- name: sum_ended_by_queue
-- Jobs that completed or failed in some queues, in stretches of :width minutes in [:since, :until): queue, number of the stretch, sum.
-- local
WITH RECURSIVE minutes (at) AS (SELECT :since UNION ALL SELECT at + 1 FROM minutes WHERE at + 1 < :until)
SELECT s.queue, (at - :since) / :width, sum(m.n)
FROM json_each(:queues) AS wanted
CROSS JOIN history_series AS s ON s.namespace = :namespace AND s.queue = wanted.value AND s.name = ''
CROSS JOIN minutes CROSS JOIN history_minutes AS m ON m.minute = at AND m.series = s.id AND m.measure IN (1, 2)
GROUP BY 1, 2;

-- name: list_failing_minutes
-- Queue, name and number of the jobs that failed most in [:since, :until).
-- local
SELECT s.queue, s.name, sum(m.n) AS failed
FROM history_minutes AS m INDEXED BY history_minutes_failed CROSS JOIN history_series AS s ON s.id = m.series
WHERE m.measure = 2 AND m.minute >= :since AND m.minute < :until
    AND s.namespace = :namespace AND s.name <> '' AND :queue IN ('', s.queue)
GROUP BY s.id ORDER BY failed DESC, s.queue, s.name LIMIT :limit;

-- name: list_failure_rates
-- Name, failed jobs and completed jobs of the names that failed most in the minutes [:since, :until).
-- local
WITH RECURSIVE minutes (at) AS (SELECT :since UNION ALL SELECT at + 1 FROM minutes WHERE at + 1 < :until)
SELECT worst.name, worst.failed, (
    SELECT coalesce(sum(c.n), 0)
    FROM minutes CROSS JOIN history_minutes AS c ON c.minute = at AND c.series = worst.id AND c.measure = 1
)
FROM (
    SELECT s.id, s.name, sum(m.n) AS failed
    FROM history_minutes AS m INDEXED BY history_minutes_failed CROSS JOIN history_series AS s ON s.id = m.series
    WHERE m.measure = 2 AND m.minute >= :since AND m.minute < :until AND s.namespace = :namespace AND s.name <> ''
    GROUP BY s.id ORDER BY failed DESC, s.id LIMIT :limit
) AS worst
ORDER BY worst.failed DESC, worst.name;

-- name: list_failing_hours
-- Queue, name and number of the jobs that failed most in [:since, :until), counted by hours.
-- local
SELECT s.queue, s.name, sum(h.n) AS failed
FROM history_hours AS h INDEXED BY history_hours_failed CROSS JOIN history_series AS s ON s.id = h.series
WHERE h.measure = 2 AND h.hour >= :since AND h.hour < :until
    AND s.namespace = :namespace AND s.name <> '' AND :queue IN ('', s.queue)
GROUP BY s.id ORDER BY failed DESC, s.queue, s.name LIMIT :limit;

-- list: busiest
-- The rows of `counted` for the :limit names with the most jobs in the current period.
SELECT name, is_current, measure, n FROM counted WHERE name IN (
    SELECT name FROM counted WHERE is_current GROUP BY name ORDER BY sum(n) DESC, name LIMIT :limit
)

-- name: sum_run_times_by_minute
-- The run-time buckets (measures from :first on) of each name, for the minutes [:before, :since) and [:since, :until).
-- local
WITH counted AS MATERIALIZED (
    SELECT s.name, m.minute >= :since AS is_current, m.measure, sum(m.n) AS n
    FROM history_minutes AS m CROSS JOIN history_series AS s ON s.id = m.series
    WHERE m.minute >= :before AND m.minute < :until AND m.measure >= :first AND s.namespace = :namespace AND s.name <> ''
    GROUP BY 1, 2, 3
)
{busiest};

-- name: sum_run_times_by_hour
-- The run-time buckets of each name, as sum_run_times_by_minute. A month has many rows, and sorting them by one number is faster than by three columns.
-- local
WITH counted AS MATERIALIZED (
    SELECT s.name, h.packed % 2 AS is_current, h.packed / 2 % 1000 AS measure, sum(h.n) AS n
    FROM (
        SELECT (series * 1000 + measure) * 2 + (hour >= :since) AS packed, sum(n) AS n FROM history_hours
        WHERE hour >= :before AND hour < :until AND measure >= :first
            AND +series IN (SELECT id FROM history_series WHERE namespace = :namespace AND name <> '')
        GROUP BY 1
    ) AS h CROSS JOIN history_series AS s ON s.id = h.packed / 2000
    GROUP BY 1, 2, 3
)
{busiest};

-- name: list_key_backlogs
-- The fair-share and limit keys with the most waiting jobs. A job that has one key several times counts once.
-- local
WITH waiting AS MATERIALIZED (
    SELECT c.id, c.share, c.limits, sum(k.n) AS n
    FROM placement_classes AS c CROSS JOIN class_counts AS k ON k.class_id = c.id AND k.state IN ('pending', 'blocked')
    WHERE c.namespace = :namespace AND k.n > 0
    GROUP BY c.id
)
SELECT key, sum(n) FROM (
    SELECT id, share AS key, n FROM waiting
    UNION
    SELECT waiting.id, l.value ->> 1, waiting.n FROM waiting, json_each(waiting.limits) AS l
)
WHERE key <> '' GROUP BY key ORDER BY 2 DESC, key LIMIT :limit;

-- name: delete_history_minutes
-- Remove the oldest counters by minute that are past their retention.
DELETE FROM history_minutes WHERE (minute, series, measure) IN (SELECT * FROM (
    SELECT minute, series, measure FROM history_minutes WHERE minute < :before ORDER BY minute, series, measure LIMIT :limit
))
RETURNING minute;

-- name: delete_history_hours
-- Remove the oldest counters by hour that are past their retention.
DELETE FROM history_hours WHERE (hour, series, measure) IN (SELECT * FROM (
    SELECT hour, series, measure FROM history_hours WHERE hour < :before ORDER BY hour, series, measure LIMIT :limit
))
RETURNING hour;

-- name: delete_history_series
-- Remove names without counters since the oldest hour that is kept.
DELETE FROM history_series WHERE id IN (
    SELECT id FROM history_series WHERE last_hour < :before ORDER BY last_hour, id LIMIT :limit
)
RETURNING id;

-- list: is_name_unused
-- Whether the series `s` belongs to a name that no spec has.
s.name <> '' AND NOT EXISTS (SELECT 1 FROM specs WHERE specs.namespace = s.namespace AND specs.name = s.name)

-- name: list_unused_history_series
-- The next :limit of those series after the id :after.
SELECT id FROM history_series AS s WHERE id > :after AND {is_name_unused} ORDER BY id LIMIT :limit;

-- name: delete_unused_history_series
-- Remove those of the series :ids that are still unused. No query finds their counters, which expire as usual.
DELETE FROM history_series AS s WHERE id IN (SELECT value FROM json_each(:ids)) AND {is_name_unused}
RETURNING id;
