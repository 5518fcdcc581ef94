"""Situations from public bug reports about other queues. Each docstring names its report on GitHub."""

import shutil
import subprocess

import psutil
import pytest

from tests.support.app_project import SOURCE, open_project
from tests.waiting import PATIENCE, until

JOBS = """
import subprocess

@app.job
def prints():
    print("x" * 100_000, flush=True)
    return subprocess.call("echo out && echo err >&2", shell=True)

@app.job
def leaves_orphan():
    return int(subprocess.check_output("sleep 100 >/dev/null & echo $!", shell=True))
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with open_project(tmp_path_factory.mktemp("app")) as project:
        yield project


@pytest.fixture(scope="module")
def worker(project):
    project.deploy(SOURCE + JOBS)
    worker = project.work(stderr=subprocess.PIPE)
    with worker.stderr:
        assert any(b"opened session" in line for line in worker.stderr)
    return worker


def test_jobs_print_after_the_log_reader_has_exited(project, worker):
    """frappe/press#1873"""
    for _ in range(2):
        job = project.submit_named("shop:prints")
        assert job.result(timeout=PATIENCE) == 0
        assert len(project.output(job.id)) == 100_001


def test_orphans_are_reaped_without_an_init_process(project, worker):
    """celery/celery#6656"""
    orphan = psutil.Process(project.submit_named("shop:leaves_orphan").result(timeout=PATIENCE))
    assert orphan.parent().ppid() == worker.pid
    orphan.kill()
    until(lambda: not orphan.is_running())


def test_worker_exits_when_its_release_is_deleted(tmp_path_factory):
    """sidekiq/sidekiq#4005"""
    with open_project(tmp_path_factory.mktemp("app")) as project:
        current = project.home / "current"

        def deploy(version):
            release = project.home / f"release{version}"
            release.mkdir()
            (release / "shop.py").write_text(f"{SOURCE}\nVERSION = {version}\n")
            current.unlink(missing_ok=True)
            current.symlink_to(release)
            return release

        old_release = deploy(1)
        worker = project.work(cwd=current)
        pid = project.shop.describe.submit().result(timeout=PATIENCE)["pid"]
        deploy(2)
        shutil.rmtree(old_release)
        psutil.Process(pid).kill()
        until(lambda: worker.poll() or "retrying in 2 s" in project.log)
        assert worker.poll() == 125, project.log
        assert "directory was deleted" in project.log
        project.work(cwd=current)
        assert project.shop.describe.submit().result(timeout=PATIENCE)["version"] == 2


def test_server_keeps_jobs_when_its_release_is_deleted(tmp_path_factory):
    """sidekiq/sidekiq#4005"""
    with open_project(tmp_path_factory.mktemp("app")) as project:
        release = project.home / "release"
        release.mkdir()
        shutil.copy(project.home / "shop.py", release)
        server = project.work(command=("serve", "--port", "0", "--no-worker"), cwd=release)
        until((release / "events").exists)
        pid = project.shop.describe.submit().result(timeout=PATIENCE)["pid"]
        shutil.rmtree(release)
        psutil.Process(pid).kill()
        until(lambda: "directory was deleted" in project.log)
        waiting = project.shop.double.submit(2)
        project.work()
        assert waiting.result(timeout=PATIENCE) == 4
        assert server.poll() is None
