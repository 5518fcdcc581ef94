-- phase: before
-- Releases up to 0.4 stage single submissions in `intake`, and deleting a row moves it to `jobs`.
-- Move what a killed server left there, and pass on at once what a running one still adds.
DELETE FROM intake;

CREATE TRIGGER intake_passed_on AFTER INSERT ON intake BEGIN
    DELETE FROM intake WHERE seq = NEW.seq;
END;
