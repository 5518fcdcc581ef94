-- phase: before
-- The jobs that have made a call that release 0.9 lacks. No worker of that release gets them.
CREATE TABLE live_jobs (job INTEGER PRIMARY KEY) STRICT;

-- The latest value of each key. attempt and number order the calls; only the job reads mark, to recognize a replay.
CREATE TABLE published_values (
    job     INTEGER NOT NULL,
    key     TEXT    NOT NULL,
    attempt INTEGER NOT NULL,
    number  INTEGER NOT NULL,
    size    INTEGER NOT NULL,
    mark    TEXT    NOT NULL,
    types   TEXT,
    value   TEXT    NOT NULL,
    PRIMARY KEY (job, key)
) STRICT;

-- The number of a job's keys and the bytes of their values, kept by triggers.
CREATE TABLE published_totals (
    job  INTEGER PRIMARY KEY,
    keys INTEGER NOT NULL,
    size INTEGER NOT NULL
) STRICT;

CREATE TRIGGER published_value_added AFTER INSERT ON published_values BEGIN
    INSERT INTO live_jobs (job) VALUES (NEW.job) ON CONFLICT DO NOTHING;
    INSERT INTO published_totals (job, keys, size) VALUES (NEW.job, 1, NEW.size)
    ON CONFLICT (job) DO UPDATE SET keys = keys + 1, size = size + excluded.size;
END;

CREATE TRIGGER published_value_resized AFTER UPDATE OF size ON published_values WHEN NEW.size <> OLD.size BEGIN
    UPDATE published_totals SET size = size + NEW.size - OLD.size WHERE job = NEW.job;
END;

CREATE TRIGGER jobs_removed_with_published_values AFTER DELETE ON jobs WHEN EXISTS (SELECT 1 FROM live_jobs WHERE job = OLD.seq) BEGIN
    DELETE FROM published_values WHERE job = OLD.seq;
    DELETE FROM published_totals WHERE job = OLD.seq;
    DELETE FROM live_jobs WHERE job = OLD.seq;
END;
