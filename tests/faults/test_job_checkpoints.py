"""A job continues from its checkpoint on another worker, and a map reports a replaced warm process."""

import contextlib
import subprocess

import apsw
import pytest

import blixard
from tests.faults import checkpoint_jobs as jobs
from tests.faults.plant import PROGRAM, plant
from tests.support import own_user
from tests.waiting import PATIENCE, until


def has_saved(directory, epoch):
    path = directory / "data" / "blixard.db"
    with contextlib.closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as store:
        store.set_busy_timeout(30_000)
        return store.execute("SELECT count(*) FROM job_checkpoints WHERE instr(files, ?)", (f"epoch-{epoch}",)).get


@pytest.mark.parametrize(
    "options", [{}, pytest.param({"isolation": "minimal", "warm": "fork"}, marks=pytest.mark.release)]
)
def test_training_survives_two_killed_workers(tmp_path, options):
    with plant(tmp_path, leases__duration="2s") as processes, jobs.app.using(processes.client()):
        processes.serve("--no-worker")
        # On a busy host, the short lease may also expire by itself, which adds attempts.
        run = jobs.train.options(retry=blixard.RetryPolicy(max_lost=100), **options).submit()
        for epoch in (1, 3):
            worker = processes.work(f"worker-{epoch}")
            until(lambda epoch=epoch: has_saved(tmp_path, epoch) or run.done(), f"epoch {epoch} is stored")
            worker.kill()
            worker.wait(PATIENCE)
        processes.work("last")
        attempts = run.result(PATIENCE)
        assert attempts[0] <= attempts[1] < attempts[2] <= attempts[3] < attempts[4] <= attempts[5]
        assert not has_saved(tmp_path, 5)
        with pytest.raises(blixard.JobFailed, match="not available in a workflow"):
            jobs.flow.submit().result(PATIENCE)


def start_and_suspend(client, **options):
    run = jobs.follow_link.options(**options).submit()
    for number in range(3):
        run.signal("approve", number)
    until(lambda: len(client.job(run.id).steps) == 8 or run.done(), "the job waits for its fourth signal")
    until(lambda: client.job(run.id).state == "pending" or run.done(), "the job is suspended")
    return run


def check_resumes(client, run):
    run.signal("approve", 3)
    run.result(PATIENCE)
    assert list(run.stream()) == ["started", 90, 101, 112, 123]
    job = client.job(run.id)
    assert (job.warnings, job.checkpoint) == ([], None)


def test_suspended_job_shows_its_checkpoint_and_resumes(tmp_path):
    with plant(tmp_path) as processes, jobs.app.using(client := processes.client()):
        processes.serve()
        run = start_and_suspend(client)
        environment = processes.environment | {"BLIXARD_SERVER": processes.url}
        assert "in 3 files, saved " in subprocess.check_output([PROGRAM, "job", run.id], env=environment, text=True)
        assert "<dt>Checkpoint</dt><dd>5 " in own_user.get(f"{processes.url}/ui/jobs/{run.id}").text
        check_resumes(client, run)


@pytest.mark.release
def test_reused_processes_resume(tmp_path):
    with plant(tmp_path) as processes, jobs.app.using(client := processes.client()):
        processes.serve(worker__slots="1")
        for isolation in ("minimal", "standard"):
            for warm in (True, "fork", "keep"):
                for _ in range(2):
                    check_resumes(client, start_and_suspend(client, isolation=isolation, warm=warm))


def test_map_reports_a_replaced_process(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("blixard.sdk.mapping.COUNT_SECONDS", PATIENCE)  # A map gives up on a slow read of a log.
    with plant(tmp_path) as processes, jobs.app.using(processes.client()):
        processes.serve(worker__slots="1")
        assert list(jobs.save.map("abc")) == [1, 1, 1]
    assert caplog.text.count('warm="keep" (--warm=keep) would keep the process') == 1
