-- list: failure
-- The failure `f` of the job `j` with the spec `s`, with the beginning of its error. Of a command that ended with an exit code
-- also its first word that is no option: what an interpreter ran.
f.job, f.failed_at, j.namespace, s.name, f.error_type, substr(j.error ->> '$.message', 1, 2000), j.exit_code,
    EXISTS (SELECT 1 FROM spec_tags AS t WHERE t.namespace = j.namespace AND t.tag = :hidden AND t.spec_id = j.spec_id),
    iif(f.error_type = 'ExitCode', (
        SELECT substr(value, 1, 2000) FROM json_each(s.body, '$.payload.argv') WHERE key > 0 AND substr(value, 1, 1) <> '-' ORDER BY key LIMIT 1
    ), NULL)

-- name: list_ungrouped_failures
-- Failed jobs that belong to no problem yet, oldest first.
-- local
SELECT {failure}
FROM job_failures AS f INDEXED BY job_failures_by_problem
CROSS JOIN jobs AS j ON j.seq = f.job
CROSS JOIN specs AS s ON s.id = j.spec_id
WHERE f.problem = 0 ORDER BY f.failed_at, f.job LIMIT :limit;

-- name: list_known_problems
-- What the problems of some namespaces are known by.
SELECT namespace, name, error_type, pattern FROM job_problems WHERE namespace IN (SELECT value FROM json_each(:namespaces));

-- name: add_job_problems
-- Add the problems that do not exist, and note their newest messages: [[namespace, name, type, pattern, message, first_at, last_at, [[job, failed_at], …]], …].
INSERT INTO job_problems (namespace, name, error_type, pattern, message, first_at, last_at)
SELECT value ->> 0, value ->> 1, value ->> 2, value ->> 3, value ->> 4, value ->> 5, value ->> 6 FROM json_each(:groups) WHERE true ORDER BY key
ON CONFLICT (namespace, name, error_type, pattern) DO UPDATE SET message = excluded.message WHERE last_at <= excluded.last_at;

-- name: group_failures
-- Say to which problem failed jobs belong, unless they were retried or grouped meanwhile. A trigger counts them.
WITH members AS MATERIALIZED (
    SELECT p.id AS m_problem, member.value ->> 0 AS m_job, member.value ->> 1 AS m_failed_at
    FROM json_each(:groups) AS g
    CROSS JOIN job_problems AS p ON p.namespace = g.value ->> 0 AND p.name = g.value ->> 1 AND p.error_type = g.value ->> 2 AND p.pattern = g.value ->> 3
    CROSS JOIN json_each(g.value, '$[7]') AS member
)
UPDATE job_failures SET problem = m_problem FROM members
WHERE job_failures.job = m_job AND +job_failures.failed_at = m_failed_at AND +job_failures.problem = 0;

-- name: hide_failures
-- Say that failed jobs belong to no problem.
UPDATE job_failures SET problem = -1 WHERE job IN (SELECT value FROM json_each(:jobs)) AND +problem = 0;

-- name: list_job_problems
-- Problems with failed jobs, the one that occurred last first. :words are searched in the name and the error; :ignored says whether to list ignored ones.
-- local
SELECT id, name, error_type, pattern, message, jobs, first_at, last_at, ignored_until FROM job_problems
WHERE namespace = :namespace AND jobs > 0 AND (ignored_until > :now) = :ignored
    AND NOT EXISTS (
        SELECT 1 FROM json_each(:words) WHERE instr(lower(name || ' ' || error_type || ' ' || message), value) = 0
    )
    AND (last_at, id) < (:before, :before_id)
ORDER BY last_at DESC, id DESC LIMIT :limit;

-- name: count_job_problems
-- How many problems are ignored, and how many are not.
-- local
SELECT ignored_until > :now, count(*) FROM job_problems WHERE namespace = :namespace AND jobs > 0 GROUP BY 1;

-- name: find_job_problem
-- One problem by its number.
-- local
SELECT id, name, error_type, pattern, message, jobs, first_at, last_at, ignored_until FROM job_problems WHERE id = :id AND namespace = :namespace;

-- name: list_problem_times
-- How often some problems have occurred in each stretch of ten minutes since one.
-- local
SELECT t.problem, t.slot, t.n FROM json_each(:problems) AS wanted
CROSS JOIN job_problem_times AS t ON t.problem = wanted.value AND t.slot >= :since;

-- name: count_recent_failures
-- How often each problem has occurred since a stretch of ten minutes, the most frequent first, and whether it is ignored.
-- local
SELECT p.id, p.ignored_until > :now, sum(t.n) AS often
FROM job_problems AS p CROSS JOIN job_problem_times AS t ON t.problem = p.id AND t.slot >= :since
WHERE p.namespace = :namespace AND p.last_at >= :since * 600000000
GROUP BY p.id ORDER BY often DESC, p.id DESC;

-- name: ignore_job_problem
-- Hide a problem until a time.
UPDATE job_problems SET ignored_until = :until WHERE id = :id AND namespace = :namespace
RETURNING id, name, error_type, pattern, message, jobs, first_at, last_at, ignored_until;

-- name: delete_solved_problems
-- Remove problems without failed jobs that have not occurred for long and are not ignored.
DELETE FROM job_problems WHERE jobs = 0 AND last_at < :before AND ignored_until < :now RETURNING id;

-- name: erase_job_problems
-- Remove problems without failed jobs that are not ignored.
DELETE FROM job_problems WHERE jobs = 0 AND ignored_until < :now RETURNING id;

-- name: list_problem_examples
-- The next :limit problems with failed jobs after the id :after, each with its newest failure and its message.
SELECT {failure}, p.id, p.message
FROM job_problems AS p
CROSS JOIN job_failures AS f ON f.job = (SELECT job FROM job_failures WHERE problem = p.id ORDER BY failed_at DESC, job DESC LIMIT 1)
CROSS JOIN jobs AS j ON j.seq = f.job
CROSS JOIN specs AS s ON s.id = j.spec_id
WHERE p.id > :after ORDER BY p.id LIMIT :limit;

-- name: replace_problem_example
-- Replace the message of a problem, unless a newer failure has done so.
UPDATE job_problems SET message = :new WHERE id = :id AND message = :old;

-- name: clear_examples_of_empty_problems
-- Show the pattern in place of the message, for problems without failed jobs.
UPDATE job_problems SET message = pattern WHERE jobs = 0 AND message <> pattern;
