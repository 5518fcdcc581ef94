"""Installed apps with real servers and workers. Each failure happens beside 100 healthy jobs."""

import psutil
import pytest

import blixard
from tests.support.app_project import SOURCE, open_project, outcomes
from tests.waiting import PATIENCE, until


@pytest.fixture
def project(tmp_path_factory):
    with open_project(tmp_path_factory.mktemp("app")) as project:
        yield project


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with open_project(tmp_path_factory.mktemp("app")) as project:
        server = project.work(command=("serve", "--port", "0"))
        until(lambda: project.pids("service") or server.poll())
        assert server.poll() is None, project.log
        yield project
        server.terminate()
        assert server.wait(PATIENCE) == 0
        assert project.pids("service")[-1] in project.pids("atexit")


def running(job):
    until(lambda: job.state() == "in_progress")
    return job


def test_jobs_run_in_the_application(served):
    expected = {"version": 1, "pid": served.pids("service")[-1], "home": str(served.home), "header": "web"}
    assert [served.shop.describe.submit().result() for _ in range(2)] == [expected] * 2
    assert served.shop.decorated.submit().result() is True
    assert "printed by the lifespan" in served.log


def test_a_job_submits_installed_and_sandboxed_jobs(served):
    assert served.shop.delegates.submit().result() == [4, False]


def test_streams_and_signals(served):
    job = served.shop.streams.submit()
    until(lambda: "suspended" in outcomes(job))
    job.signal("go", 2)
    job.result()
    assert list(job.stream()) == [1, 2]


def test_timeouts_and_cancellations_spare_other_jobs(served):
    with served.healthy_jobs():
        for function in (served.shop.awaits, served.shop.polls):
            timed, cancelled = function.options(timeout=0.2).submit(), running(function.submit())
            cancelled.cancel()
            for job, error in ((timed, blixard.JobTimedOut), (cancelled, blixard.JobCancelled)):
                with pytest.raises(error):
                    job.result()
                assert served.output(job.id) == "unwound\n"


def test_workflows_have_their_own_process(served):
    with served.healthy_jobs():
        job = served.shop.flow.submit()
        until(lambda: "suspended" in outcomes(job))
        job.signal("go")
        first, pid = job.result()
        assert served.shop.async_flow.submit().result() == 8
    assert first == 2
    assert pid not in served.pids("service")


def test_a_job_past_its_grace_period_kills_the_process(served):
    with served.healthy_jobs(rerun=True), pytest.raises(blixard.JobTimedOut):
        served.shop.blocks.options(timeout=0.1, grace=0.1).submit().result()
    assert "did not stop in time" in served.log


def test_a_crashing_job_fails_alone(served):
    with served.healthy_jobs(rerun=True):
        services = len(served.pids("service"))
        job = served.shop.crashes.submit()
        until(lambda: "lost" in outcomes(job))
    with pytest.raises(blixard.WorkerLost, match="exited with code 9"):
        job.result()
    assert outcomes(job).count("lost") == 4
    until(lambda: len(served.pids("service")) == services + 1)


def test_the_last_attempt_runs_alone(served):
    with served.healthy_jobs(), pytest.raises(blixard.WorkerLost):
        served.shop.crashes.options(retry=blixard.RetryPolicy(max_lost=0)).submit().result()


def test_only_declared_functions_run(served):
    with served.healthy_jobs():
        job = served.submit_named("os:abort")
        until(lambda: "does not declare os:abort" in job.why().summary)
        until(lambda: any("import os from" in (reason.unblock or "") for reason in job.why().reasons))
        job.cancel()
        with pytest.raises(blixard.JobFailed, match="does not declare encoding='pickle'"):
            served.shop.double.options(encoding="pickle").submit(1).result()


@pytest.mark.parametrize("command", [("worker",), ("serve", "--port", "0", "--no-worker")], ids=["worker", "serve"])
def test_a_failed_start_exits_with_the_traceback(project, command):
    project.deploy("import blixard\n1 / 0\n")
    assert project.work(command=command).wait(PATIENCE) == 2
    assert 'shop.py", line 2' in project.log
    assert "importlib" not in project.log


def test_a_later_failure_pauses_claims(project):
    project.work()
    with project.healthy_jobs(rerun=True):
        (project.home / "broken").touch()
        psutil.Process(project.pids("enter")[0]).kill()
        until(lambda: "retrying in 2 s" in project.log)
        job = project.shop.double.submit(1)
        until(lambda: "retrying in 4 s" in project.log)
        assert outcomes(job) in ([], ["released"])  # A long poll may have been open.
        (project.home / "broken").unlink()
    assert job.result() == 2
    assert "the database is down" in project.log


def test_sigterm_and_deploy(project):
    worker, flow = project.work(), project.shop.flow.submit()
    until(lambda: project.pids("waiting") and outcomes(flow)[-1] == "suspended")
    with project.healthy_jobs(rerun=True):
        blocked, added = running(project.shop.blocks.submit()), project.submit_named("shop:added")
        until(lambda: "released" in outcomes(added))
        worker.terminate()
        assert worker.wait(PATIENCE) == 0
        assert outcomes(blocked) == ["released"]
        waiting = project.shop.describe.submit()
        with pytest.raises(blixard.WaitTimedOut) as timeout:
            waiting.result(timeout=0)
        assert "blixard worker --app" in timeout.value.hint
        project.deploy(f"{SOURCE}\nVERSION = 2\n@app.job\ndef added(): return 'new'\n")
        project.work()
    assert (waiting.result()["version"], added.result()) == (2, "new")
    flow.signal("go")
    with pytest.raises(blixard.JobFailed, match=r"StepChanged(.|\n)*retry --new-code"):
        flow.result()  # The deploy has changed the argument of its child.
    flow.retry(new_code=True)
    assert flow.result()[0] == 4


def test_jobs_finish_after_sigterm(project):
    project.environment["BLIXARD_SERVER__SHUTDOWN_GRACE"] = str(PATIENCE)
    worker = project.work()
    with project.healthy_jobs():
        worker.terminate()
    assert worker.wait(PATIENCE) == 0
    assert project.pids("exit") == project.pids("atexit") == project.pids("enter")


def test_a_workflow_may_not_diverge_without_a_deploy(served):
    job = served.shop.diverges.submit()
    until(lambda: "suspended" in outcomes(job))
    job.signal("go")
    with pytest.raises(blixard.JobFailed, match="StepChanged"):
        job.result()
    job.retry(new_code=True)
    assert job.result() == "accepted"


def test_reload(project):
    project.deploy("def broken(")
    worker = project.work("--reload")
    until(lambda: "SyntaxError" in project.log)
    project.deploy(SOURCE)
    with project.healthy_jobs():
        project.deploy(f"{SOURCE}\nVERSION = 2\n")
        until(lambda: project.shop.describe.submit().result()["version"] == 2)
    until(lambda: project.pids("gate1")[0] in project.pids("exit"))
    running(project.shop.blocks.submit())
    worker.kill()
    until(lambda: not any(map(psutil.pid_exists, project.pids("enter"))))


def test_stored_step_errors_run_no_code(tmp_path):
    with open_project(tmp_path) as project:
        project.work()
        for workflow in (False, True):
            job = project.shop.catches.options(workflow=workflow).submit()
            assert job.result(PATIENCE) == "declined"
        assert len(project.pids("declined")) == 2
        assert project.pids("unpickled") == []


RECORD_COLLECTORS = """
import os
from blixard.system import garbage

def record():
    with open(os.path.join(os.path.dirname(__file__), "events"), "a") as events:
        events.write(f"collector {os.getpid()}\\n")

garbage.schedule_collections = record
"""


@pytest.mark.parametrize("call", ["enable", "disable"])
def test_processes_schedule_garbage_collection(project, call):
    (project.home / "sitecustomize.py").write_text(RECORD_COLLECTORS)
    project.environment["PYTHONPATH"] = str(project.home)
    project.deploy(f"{SOURCE}\nimport gc\ngc.{call}()\n")
    project.work(command=("serve", "--port", "0"))
    (app,) = until(lambda: project.pids("service"))
    ancestors = {parent.pid for parent in psutil.Process(app).parents()}
    until(lambda: len(ancestors.intersection(project.pids("collector"))) == 2, "the timers of server and worker")
    assert (app in project.pids("collector")) == (call == "enable")
