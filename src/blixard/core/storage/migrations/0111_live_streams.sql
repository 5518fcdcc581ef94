-- phase: before
-- A job's stream is a log of values that name their owners. core/services/DESIGN.md has the rules.
-- Values and withdrawals are numbered together. last: the latest number. total: the bytes of all values ever added.
-- applied, added_from, passed_to and is_full describe `attempt`: its last change, its first new value, the last value of
-- the steps that it has passed in order, and whether it met a limit.
-- held_values and held_bytes count towards the limits of the current history. trimmed_to: the last value that expired.
CREATE TABLE job_streams (
    job         INTEGER PRIMARY KEY,
    attempt     INTEGER NOT NULL,
    applied     INTEGER NOT NULL DEFAULT 0,
    added_from  INTEGER,
    passed_to   INTEGER NOT NULL DEFAULT 0,
    is_full     INTEGER NOT NULL DEFAULT 0,
    has_emitted INTEGER NOT NULL DEFAULT 0,
    last        INTEGER NOT NULL DEFAULT 0,
    total       INTEGER NOT NULL DEFAULT 0,
    held_values INTEGER NOT NULL DEFAULT 0,
    held_bytes  INTEGER NOT NULL DEFAULT 0,
    trimmed_to  INTEGER NOT NULL DEFAULT 0
) STRICT;

-- owner: '' for the job, 'step N' or 'name TEXT'. reached: how many of its values hold in the current attempt.
-- final: how many a checkpoint keeps. is_finished: its values hold although no attempt reaches them again.
-- hidden_by: the step around it whose retry has withdrawn its values.
CREATE TABLE stream_owners (
    job         INTEGER NOT NULL,
    owner       TEXT    NOT NULL,
    reached     INTEGER NOT NULL DEFAULT 0,
    final       INTEGER NOT NULL DEFAULT 0,
    is_finished INTEGER NOT NULL DEFAULT 0,
    hidden_by   TEXT,
    PRIMARY KEY (job, owner)
) STRICT, WITHOUT ROWID;

-- position counts within the owner, which is NULL for the values of earlier histories. total: bytes up to here.
-- A hidden value has the negative of its number.
CREATE TABLE stream_entries (
    job      INTEGER NOT NULL,
    seq      INTEGER NOT NULL,
    owner    TEXT,
    position INTEGER NOT NULL,
    size     INTEGER NOT NULL,
    total    INTEGER NOT NULL,
    types    TEXT,
    value    TEXT    NOT NULL,
    PRIMARY KEY (job, seq)
) STRICT, WITHOUT ROWID;

CREATE UNIQUE INDEX stream_entries_by_owner ON stream_entries (job, owner, position) WHERE owner IS NOT NULL;

-- first: the number of the oldest value that was withdrawn.
CREATE TABLE stream_withdrawals (
    job   INTEGER NOT NULL,
    seq   INTEGER NOT NULL,
    first INTEGER NOT NULL,
    PRIMARY KEY (job, seq)
) STRICT, WITHOUT ROWID;

-- The jobs whose current history has emitted values.
CREATE VIEW open_streams AS
SELECT job FROM job_streams AS s WHERE has_emitted AND EXISTS (SELECT 1 FROM stream_owners AS o WHERE o.job = s.job);

-- The owners, with whether each is a step whose outcome is stored.
CREATE VIEW stream_steps AS
SELECT o.job, o.owner, o.reached, o.owner GLOB 'step *' AND (
    EXISTS (SELECT 1 FROM steps AS s WHERE s.job = o.job AND s.position = CAST(substr(o.owner, 6) AS INTEGER))
    OR EXISTS (SELECT 1 FROM step_errors AS s WHERE s.job = o.job AND s.position = CAST(substr(o.owner, 6) AS INTEGER))
) AS has_outcome
FROM stream_owners AS o;

-- The values that the current attempt has not repeated.
CREATE VIEW unreached_values AS
SELECT o.job, o.owner, o.has_outcome, e.seq
FROM stream_steps AS o CROSS JOIN stream_entries AS e INDEXED BY stream_entries_by_owner
    ON e.job = o.job AND e.owner = o.owner AND e.position >= o.reached;

-- The number of the last value that each owner has reached.
CREATE VIEW reached_values AS
SELECT o.job, o.owner, e.seq
FROM stream_owners AS o CROSS JOIN stream_entries AS e INDEXED BY stream_entries_by_owner
    ON e.job = o.job AND e.owner = o.owner AND e.position = o.reached - 1;

-- The remaining views are procedures: inserting a row runs their triggers.
CREATE VIEW enter_stream (job, attempt) AS SELECT 0, 0;

CREATE TRIGGER stream_entered INSTEAD OF INSERT ON enter_stream
WHEN NOT EXISTS (SELECT 1 FROM job_streams WHERE job = NEW.job AND attempt >= NEW.attempt) BEGIN
    INSERT INTO job_streams (job, attempt) VALUES (NEW.job, NEW.attempt)
    ON CONFLICT (job) DO UPDATE SET attempt = NEW.attempt, applied = 0, added_from = NULL, passed_to = 0, is_full = 0;
    UPDATE stream_owners SET reached = final WHERE job = NEW.job AND NOT is_finished AND reached <> final;
END;

-- seqs is a JSON array. action: 'delete', 'hide', or 'move' to the end. A withdrawal counts as a value, which bounds them.
CREATE VIEW withdraw_values (job, seqs, action) AS SELECT 0, '', '';

CREATE TRIGGER values_withdrawn INSTEAD OF INSERT ON withdraw_values WHEN NEW.seqs <> '[]' BEGIN
    UPDATE job_streams SET last = last + 1, held_values = held_values + 1 WHERE job = NEW.job;
    INSERT INTO stream_withdrawals (job, seq, first)
    SELECT job, last, coalesce((SELECT min(value) FROM json_each(NEW.seqs) WHERE value > 0), last) FROM job_streams WHERE job = NEW.job;
    UPDATE job_streams SET held_values = held_values - json_array_length(NEW.seqs), held_bytes = held_bytes - (
        SELECT sum(size) FROM stream_entries WHERE job = NEW.job AND seq IN (SELECT value FROM json_each(NEW.seqs))
    )
    WHERE job = NEW.job AND NEW.action = 'delete';
    DELETE FROM stream_entries WHERE NEW.action = 'delete' AND job = NEW.job AND seq IN (SELECT value FROM json_each(NEW.seqs));
    UPDATE stream_entries SET seq = -seq WHERE NEW.action = 'hide' AND job = NEW.job AND seq IN (SELECT value FROM json_each(NEW.seqs));
    UPDATE stream_entries SET seq = moved.new_seq, total = moved.new_total FROM (
        SELECT e.seq AS old_seq, s.last + row_number() OVER (ORDER BY abs(e.seq)) AS new_seq,
            s.total + sum(e.size) OVER (ORDER BY abs(e.seq)) AS new_total
        FROM job_streams AS s CROSS JOIN stream_entries AS e ON e.job = s.job
        WHERE NEW.action = 'move' AND s.job = NEW.job AND e.seq IN (SELECT value FROM json_each(NEW.seqs))
    ) AS moved
    WHERE stream_entries.job = NEW.job AND stream_entries.seq = moved.old_seq;
    UPDATE job_streams SET (last, total) = (SELECT seq, total FROM stream_entries WHERE job = NEW.job ORDER BY seq DESC LIMIT 1)
    WHERE job = NEW.job AND NEW.action = 'move';
END;

-- items is [[value, types, size, bytes up to here], …], from `position` of the owner on. The first `repeated` are stored.
CREATE VIEW add_values (job, owner, position, items, repeated, most_values, most_bytes) AS SELECT 0, '', 0, '', 0, 0, 0;

CREATE TRIGGER values_added INSTEAD OF INSERT ON add_values BEGIN
    UPDATE stream_owners SET reached = max(reached, NEW.position + NEW.repeated) WHERE job = NEW.job AND owner = NEW.owner;
    INSERT INTO append_values
    SELECT NEW.job, NEW.owner, NEW.position, NEW.items, NEW.repeated, json_array_length(NEW.items) - NEW.repeated,
        (NEW.items -> NEW.repeated ->> 3) - (NEW.items -> NEW.repeated ->> 2), NEW.items ->> '$[#-1][3]', NEW.most_values, NEW.most_bytes
    WHERE NEW.repeated < json_array_length(NEW.items);
END;

CREATE VIEW append_values (job, owner, position, items, repeated, n, repeated_bytes, bytes, most_values, most_bytes) AS
SELECT 0, '', 0, '', 0, 0, 0, 0, 0, 0;

-- An attempt's first new value also withdraws what the unfinished owners have yet to repeat, since it would precede them.
CREATE TRIGGER values_appended INSTEAD OF INSERT ON append_values BEGIN
    INSERT INTO withdraw_values
    SELECT job, (SELECT json_group_array(seq) FROM unreached_values AS u WHERE u.job = NEW.job AND NOT u.has_outcome), 'delete'
    FROM job_streams WHERE job = NEW.job AND added_from IS NULL;
    INSERT INTO withdraw_values
    SELECT job, json_group_array(seq), 'delete' FROM unreached_values WHERE job = NEW.job AND owner = NEW.owner HAVING count(*) > 0;
    UPDATE job_streams SET added_from = coalesce(added_from, last + 1),
        is_full = held_values + NEW.n > NEW.most_values OR held_bytes + NEW.bytes - NEW.repeated_bytes > NEW.most_bytes
    WHERE job = NEW.job;
    INSERT INTO stream_entries (job, seq, owner, position, size, total, types, value)
    SELECT s.job, s.last + 1 + v.key - NEW.repeated, NEW.owner, NEW.position + v.key, v.value ->> 2,
        s.total + (v.value ->> 3) - NEW.repeated_bytes, v.value ->> 1, v.value ->> 0
    FROM job_streams AS s CROSS JOIN json_each(NEW.items) AS v WHERE s.job = NEW.job AND NOT s.is_full AND v.key >= NEW.repeated;
    UPDATE job_streams SET last = last + NEW.n, held_values = held_values + NEW.n,
        total = total + NEW.bytes - NEW.repeated_bytes, held_bytes = held_bytes + NEW.bytes - NEW.repeated_bytes
    WHERE job = NEW.job AND NOT is_full;
    UPDATE stream_owners SET reached = NEW.position + NEW.repeated + NEW.n
    WHERE job = NEW.job AND owner = NEW.owner AND NOT (SELECT is_full FROM job_streams WHERE job = NEW.job);
END;

-- Applies a StreamChange. Its items are values, or else owners. A yielded value has no number, since its position is enough.
CREATE VIEW change_stream (job, attempt, number, kind, owner, position, items, around, most_values, most_bytes) AS
SELECT 0, 0, 0, '', '', 0, '', '', 0, 0;

CREATE TRIGGER stream_changed INSTEAD OF INSERT ON change_stream
WHEN NOT EXISTS (
    SELECT 1 FROM job_streams WHERE job = NEW.job AND attempt = NEW.attempt AND (is_full OR applied >= NEW.number)
) BEGIN
    UPDATE job_streams SET attempt = NEW.attempt WHERE NEW.kind = 'continue' AND job = NEW.job;
    INSERT INTO enter_stream VALUES (NEW.job, NEW.attempt);
    UPDATE job_streams SET applied = NEW.number, has_emitted = 1 WHERE job = NEW.job AND NEW.number IS NOT NULL;
    INSERT INTO apply_stream_change VALUES (NEW.job, NEW.kind, NEW.owner, NEW.position, NEW.items, NEW.around, NEW.most_values, NEW.most_bytes);
END;

CREATE TRIGGER job_streams_marked AFTER UPDATE OF has_emitted ON job_streams WHEN NOT OLD.has_emitted BEGIN
    INSERT INTO live_jobs (job) VALUES (NEW.job) ON CONFLICT DO NOTHING;
END;

CREATE VIEW apply_stream_change (job, kind, owner, position, items, around, most_values, most_bytes) AS SELECT 0, '', '', 0, '', '', 0, 0;

CREATE TRIGGER stream_values_sent INSTEAD OF INSERT ON apply_stream_change WHEN NEW.kind = 'values' BEGIN
    INSERT INTO stream_owners (job, owner) VALUES (NEW.job, NEW.owner) ON CONFLICT DO NOTHING;
    INSERT INTO add_values
    SELECT o.job, o.owner, coalesce(NEW.position, o.reached), NEW.items, coalesce((
        SELECT v.key FROM json_each(NEW.items) AS v
        WHERE coalesce(NEW.position, o.reached) + v.key >= o.reached AND NOT EXISTS (
            SELECT 1 FROM stream_entries AS e INDEXED BY stream_entries_by_owner
            WHERE e.job = o.job AND e.owner = o.owner AND e.position = coalesce(NEW.position, o.reached) + v.key
                AND e.seq > 0 AND e.value = v.value ->> 0 AND e.types IS v.value ->> 1
        )
        LIMIT 1
    ), json_array_length(NEW.items)), NEW.most_values, NEW.most_bytes
    FROM stream_owners AS o WHERE o.job = NEW.job AND o.owner = NEW.owner;
END;

-- Withdraws the owners' unreached values if they would precede a value that the attempt has added or, unless `around` is
-- NULL, one that it has reached in order. An earlier attempt may have added that one and crashed.
CREATE VIEW order_values (job, owners, around, action) AS SELECT 0, '', '', '';

CREATE TRIGGER values_ordered INSTEAD OF INSERT ON order_values BEGIN
    INSERT INTO withdraw_values
    SELECT NEW.job, json_group_array(seq), NEW.action FROM unreached_values
    WHERE job = NEW.job AND owner IN (SELECT value FROM json_each(NEW.owners)) AND seq > 0
    HAVING min(seq) < (
        SELECT max(coalesce(added_from, 0), iif(NEW.around IS NULL, 0, passed_to), coalesce((
            SELECT max(r.seq) FROM reached_values AS r WHERE r.job = NEW.job AND r.owner IN (SELECT value FROM json_each(NEW.around))
        ), 0))
        FROM job_streams WHERE job = NEW.job
    );
END;

CREATE VIEW pass_values (job, owners) AS SELECT 0, '';

CREATE TRIGGER values_passed INSTEAD OF INSERT ON pass_values BEGIN
    UPDATE job_streams SET passed_to = max(passed_to, coalesce((
        SELECT max(r.seq) FROM reached_values AS r WHERE r.job = NEW.job AND r.owner IN (SELECT value FROM json_each(NEW.owners))
    ), 0))
    WHERE job = NEW.job;
END;

CREATE TRIGGER stream_owner_begun INSTEAD OF INSERT ON apply_stream_change WHEN NEW.kind IN ('begin', 'restart') BEGIN
    UPDATE stream_owners SET reached = final, is_finished = 0, hidden_by = NULL WHERE job = NEW.job AND owner = NEW.owner;
    INSERT INTO order_values SELECT NEW.job, json_array(NEW.owner), NEW.around, 'delete' WHERE NEW.kind = 'begin';
END;

CREATE TRIGGER stream_owner_ended INSTEAD OF INSERT ON apply_stream_change WHEN NEW.kind = 'end' BEGIN
    INSERT INTO withdraw_values SELECT NEW.job, json_group_array(seq), 'delete' FROM unreached_values WHERE job = NEW.job AND owner = NEW.owner;
    INSERT INTO pass_values SELECT NEW.job, json_array(NEW.owner) WHERE NEW.around IS NOT NULL;
END;

CREATE TRIGGER stream_owners_finished INSTEAD OF INSERT ON apply_stream_change WHEN NEW.kind = 'finish' BEGIN
    UPDATE stream_owners SET is_finished = 1 WHERE job = NEW.job AND owner IN (SELECT value FROM json_each(NEW.items));
END;

CREATE TRIGGER stream_owners_kept INSTEAD OF INSERT ON apply_stream_change WHEN NEW.kind = 'keep' BEGIN
    INSERT INTO order_values SELECT NEW.job, NEW.items, NEW.around, 'move' WHERE NEW.around IS NOT NULL;
    UPDATE stream_owners SET reached = coalesce((
        SELECT max(e.position) + 1 FROM stream_entries AS e WHERE e.job = NEW.job AND e.owner = stream_owners.owner
    ), reached)
    WHERE job = NEW.job AND owner IN (SELECT value FROM json_each(NEW.items));
    INSERT INTO pass_values SELECT NEW.job, NEW.items WHERE NEW.around IS NOT NULL;
END;

-- The steps inside a failed try keep their results. After a crash, that try may succeed with them and need their values.
CREATE TRIGGER stream_owners_hidden INSTEAD OF INSERT ON apply_stream_change WHEN NEW.kind = 'hide' BEGIN
    INSERT INTO withdraw_values
    SELECT NEW.job, json_group_array(e.seq), 'hide'
    FROM stream_owners AS o CROSS JOIN stream_entries AS e INDEXED BY stream_entries_by_owner
        ON e.job = o.job AND e.owner = o.owner AND e.position >= o.final
    WHERE o.job = NEW.job AND o.owner IN (SELECT value FROM json_each(NEW.items)) AND e.seq > 0;
    UPDATE stream_owners SET hidden_by = NEW.owner
    WHERE job = NEW.job AND owner IN (SELECT value FROM json_each(NEW.items)) AND hidden_by IS NULL;
END;

CREATE TRIGGER stream_owners_shown INSTEAD OF INSERT ON apply_stream_change WHEN NEW.kind = 'show' BEGIN
    INSERT INTO withdraw_values
    SELECT NEW.job, json_group_array(e.seq), 'move'
    FROM stream_owners AS o CROSS JOIN stream_entries AS e INDEXED BY stream_entries_by_owner ON e.job = o.job AND e.owner = o.owner
    WHERE o.job = NEW.job AND o.owner IN (SELECT value FROM json_each(NEW.items)) AND o.hidden_by = NEW.owner AND e.seq < 0;
    UPDATE stream_owners SET hidden_by = NULL
    WHERE job = NEW.job AND owner IN (SELECT value FROM json_each(NEW.items)) AND hidden_by = NEW.owner;
END;

-- Withdraws what the last attempt of a history has not reached.
CREATE VIEW close_stream (job, attempt) AS SELECT 0, 0;

CREATE TRIGGER stream_closed INSTEAD OF INSERT ON close_stream BEGIN
    INSERT INTO enter_stream VALUES (NEW.job, NEW.attempt);
    INSERT INTO withdraw_values SELECT NEW.job, json_group_array(seq), 'delete' FROM unreached_values WHERE job = NEW.job;
    DELETE FROM stream_entries WHERE job = NEW.job AND seq < 0;
    DELETE FROM stream_owners WHERE job = NEW.job;
END;

-- One trigger costs a job that has neither a checkpoint nor a stream less than two would.
DROP TRIGGER jobs_completed_with_checkpoint;

CREATE TRIGGER jobs_completed_with_state AFTER UPDATE OF finished_at ON jobs
WHEN NEW.state = 'completed'
    AND (EXISTS (SELECT 1 FROM job_checkpoints WHERE job = NEW.seq) OR EXISTS (SELECT 1 FROM job_streams WHERE job = NEW.seq))
BEGIN
    DELETE FROM job_checkpoints WHERE job = NEW.seq;
    INSERT INTO close_stream SELECT job, NEW.attempt FROM job_streams WHERE job = NEW.seq;
END;

-- The earlier histories keep as much as one may hold: MAX_STREAM_VALUES and MAX_STREAM_BYTES.
CREATE TRIGGER jobs_continued_with_stream AFTER UPDATE OF continuations ON job_histories
WHEN EXISTS (SELECT 1 FROM job_streams WHERE job = NEW.job) BEGIN
    INSERT INTO close_stream VALUES (NEW.job, OLD.staged_by);
    UPDATE stream_entries SET owner = NULL WHERE job = NEW.job AND seq IN (
        SELECT seq FROM stream_entries INDEXED BY stream_entries_by_owner WHERE job = NEW.job AND owner IS NOT NULL
    );
    UPDATE job_streams SET held_values = 0, held_bytes = 0, trimmed_to = coalesce((
        SELECT max(old.seq) FROM stream_entries AS old WHERE old.job = NEW.job AND old.seq < coalesce((
            SELECT e.seq FROM stream_entries AS e
            WHERE e.job = NEW.job AND e.seq > job_streams.last - 200000 AND e.total - e.size >= job_streams.total - 16777216
            ORDER BY e.seq LIMIT 1
        ), job_streams.last + 1)
    ), trimmed_to)
    WHERE job = NEW.job;
    DELETE FROM stream_entries WHERE job = NEW.job AND seq <= (SELECT trimmed_to FROM job_streams WHERE job = NEW.job);
    DELETE FROM stream_withdrawals WHERE job = NEW.job AND seq <= (SELECT last - 200000 FROM job_streams WHERE job = NEW.job);
END;

-- Makes the values before a checkpoint final, if the job will resume there: its own, and those of the steps that have
-- ended or enclose the checkpoint.
CREATE VIEW finalize_stream (job, length, metadata) AS SELECT 0, 0, '';

CREATE TRIGGER stream_finalized INSTEAD OF INSERT ON finalize_stream
WHEN iif(json_valid(NEW.metadata), NEW.metadata ->> '$.position.follows_resume', 0) BEGIN
    UPDATE stream_owners SET final = NEW.length, reached = max(reached, NEW.length) WHERE job = NEW.job AND owner = '';
    UPDATE stream_owners SET final = reached WHERE job = NEW.job AND final < reached AND (
        owner IN (SELECT 'step ' || value FROM json_each(NEW.metadata, '$.position.enclosing_steps'))
        OR (SELECT s.has_outcome FROM stream_steps AS s WHERE s.job = NEW.job AND s.owner = stream_owners.owner)
    );
END;

CREATE TRIGGER job_checkpoints_added_with_stream AFTER INSERT ON job_checkpoints BEGIN
    INSERT INTO enter_stream SELECT job, (SELECT attempt FROM jobs WHERE seq = NEW.job) FROM job_streams WHERE job = NEW.job;
    INSERT INTO finalize_stream VALUES (NEW.job, NEW.stream_length, NEW.metadata);
END;

CREATE TRIGGER job_checkpoints_replaced_with_stream AFTER UPDATE OF files ON job_checkpoints BEGIN
    INSERT INTO enter_stream SELECT job, (SELECT attempt FROM jobs WHERE seq = NEW.job) FROM job_streams WHERE job = NEW.job;
    INSERT INTO finalize_stream VALUES (NEW.job, NEW.stream_length, NEW.metadata);
END;

CREATE TRIGGER jobs_removed_with_entries AFTER DELETE ON jobs WHEN EXISTS (SELECT 1 FROM job_streams WHERE job = OLD.seq) BEGIN
    DELETE FROM stream_entries WHERE job = OLD.seq;
    DELETE FROM stream_withdrawals WHERE job = OLD.seq;
    DELETE FROM stream_owners WHERE job = OLD.seq;
    DELETE FROM job_streams WHERE job = OLD.seq;
END;

-- Nodes of release 0.9 write and read stream_values, so a cluster uses that table until all its nodes are upgraded.
CREATE TRIGGER stream_values_copied AFTER INSERT ON stream_values BEGIN
    INSERT INTO change_stream
    SELECT NEW.job, NEW.attempt, NULL, 'values', '', NEW.position, json_array(json_array('' || NEW.value, '' || NEW.types, size, size)), NULL, 200000, 16777216
    FROM (SELECT octet_length(NEW.value) + coalesce(octet_length(NEW.types), 0) AS size);
END;

-- The values of earlier releases belong to the job. Each position takes the value of the latest attempt that has one.
INSERT INTO stream_entries (job, seq, owner, position, size, total, types, value)
SELECT job, position + 1, '', position, size, sum(size) OVER (PARTITION BY job ORDER BY position), types, value FROM (
    SELECT v.job, v.position, max(v.attempt), v.types, v.value, octet_length(v.value) + coalesce(octet_length(v.types), 0) AS size
    FROM stream_values AS v CROSS JOIN jobs AS j ON j.seq = v.job WHERE j.state <> 'completed' OR v.attempt = j.attempt
    GROUP BY v.job, v.position
);

INSERT INTO job_streams (job, attempt, last, total, held_values, held_bytes)
SELECT job, (SELECT max(attempt) FROM stream_values AS v WHERE v.job = e.job), max(seq), max(total), count(*), max(total)
FROM stream_entries AS e GROUP BY job;

INSERT INTO stream_owners (job, owner, reached)
SELECT job, '', (SELECT max(position) + 1 FROM stream_values AS v WHERE v.job = s.job AND v.attempt = s.attempt) FROM job_streams AS s;

INSERT INTO finalize_stream SELECT job, stream_length, metadata FROM job_checkpoints;
