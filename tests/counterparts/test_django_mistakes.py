"""A Django project's jobs reach the wrong workers: those of another project, or those of development from a test."""

import contextlib
import json
import shutil
import subprocess
import sys

import pytest

import blixard
from tests.counterparts.install import HERE
from tests.counterparts.web_rig import WebProject
from tests.support.processes import ProcessTree, stop
from tests.waiting import PATIENCE, until

REFUSAL = "to a real queue, whose workers do not use the test database"
DJANGO = ("manage.py", "test")
PYTEST = ("-m", "pytest", "--ds=club.settings", "-pdjango", "-pxdist", "--disable-plugin-autoload", "club/cases.py")


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        project = WebProject(tmp_path_factory.mktemp("bakery"), stack, "django_club", "django_test_tools")
        project.serve(project.port, "blixard", "serve", "--no-worker", "--port", str(project.port))
        url = f"http://127.0.0.1:{project.port}"
        project.environment["BLIXARD_SERVER"] = url
        project.client = stack.enter_context(blixard.App("test", server=url).client)
        yield project


def run(project, *arguments, directory=None, fails=False, **settings):
    """Run Python in a copy of the project, and return its output."""
    environment = project.environment | {"CLUB_SETTINGS": json.dumps(settings)}
    options = {"cwd": directory or project.home, "env": environment, "timeout": PATIENCE, "text": True}
    done = subprocess.run([sys.executable, *arguments], capture_output=True, check=False, **options)
    assert bool(done.returncode) == fails, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.parametrize(
    ("command", "settings"),
    [
        pytest.param((*DJANGO, "club.cases.Submits"), {}, id="django"),
        pytest.param((*DJANGO, "--parallel=2", "club.cases.OtherApp", "club.cases.Enqueues"), {}, id="parallel"),
        pytest.param((*PYTEST, "-kSubmits"), {}, id="pytest"),
        pytest.param((*PYTEST, "-kOtherApp", "-n1"), {}, id="xdist"),
        pytest.param((*DJANGO, "club.cases.OwnClient"), {}, id="own-client"),
    ],
)
def test_real_job_is_refused(project, command, settings):
    before = len(project.client.jobs().jobs)
    output = run(project, *command, fails=True, **settings)
    assert REFUSAL in output
    assert "BLIXARD_INLINE = True" in output
    assert len(project.client.jobs().jobs) == before


@pytest.mark.parametrize(
    ("case", "settings", "real_jobs"),
    [
        pytest.param("Enqueues", {}, 0, id="outbox"),
        pytest.param("Submits", {"BLIXARD_INLINE": True}, 0, id="inline"),
        pytest.param("Submits", {"BLIXARD_INLINE": False}, 2, id="real"),
        pytest.param("OwnClient", {"BLIXARD_INLINE": True}, 1, id="cannot-be-inline"),
    ],
)
def test_job_is_accepted(project, case, settings, real_jobs):
    before = len(project.client.jobs().jobs)
    run(project, *DJANGO, f"club.cases.{case}", **settings)
    assert len(project.client.jobs().jobs) == before + real_jobs


def test_job_is_accepted_outside_tests(project):
    code = "import django.test, django.core.mail as mail, club.tasks; mail.outbox = []; club.tasks.erase.submit(1)"
    run(project, "manage.py", "shell", "-c", code)


@pytest.fixture(scope="module")
def start_worker(project):
    def start_worker(directory):
        before = {worker.session for worker in project.client.workers()}
        command = [sys.executable, directory / "manage.py", "blixard", "worker", "--processes=1"]
        with (directory / "worker.log").open("w") as log:
            process = processes.start(command, env=project.environment, stdout=log, stderr=log)
        until(lambda: process.poll() is not None or {each.session for each in project.client.workers()} - before)
        assert process.poll() is None, (directory / "worker.log").read_text()
        return process

    with contextlib.closing(ProcessTree()) as processes:
        run(project, "manage.py", "migrate")
        start_worker(project.home)
        yield start_worker


@pytest.fixture
def copy(tmp_path):
    return shutil.copytree(HERE / "django_club", tmp_path / "garage")


def test_worker_of_another_release_directory_starts(project, start_worker, copy):
    (copy / "db.sqlite3").symlink_to(project.home / "db.sqlite3")
    worker = start_worker(copy)
    until(lambda: "opened session" in (copy / "worker.log").read_text())
    stop(worker)
    until(lambda: len(project.client.workers()) == 1)


@pytest.mark.usefixtures("start_worker")
@pytest.mark.parametrize("database", ["other", "copied", "unmigrated"])
def test_worker_with_another_database_is_refused(project, copy, database):
    if database == "copied":
        shutil.copy(project.home / "db.sqlite3", copy)
    if database == "other":
        run(project, "manage.py", "migrate", directory=copy)
        run(project, "manage.py", "shell", "-c", "from club.tasks import greet; greet.enqueue()", directory=copy)
    before = len(project.client.jobs().jobs)
    output = run(project, "manage.py", "blixard", "worker", "--processes=1", directory=copy, fails=True)
    error = json.loads(output.splitlines()[-1])
    assert f"in {copy} already has the worker" in output
    assert f"in {project.home} uses another database, so each" in output
    assert 'its own "app"' in error["hint"]
    assert (len(project.client.workers()), len(project.client.jobs().jobs)) == (1, before)


def test_silent_database_does_not_block_the_start(project):
    code = (
        "import django.db.backends.sqlite3.base as base, blixard.django.labels as module\n"
        "base.DatabaseWrapper.connect = lambda self: module.threading.Event().wait()\n"
        "module.QUERY_SECONDS = 0.1\n"
        "print(module.find_labels(['default']))"
    )
    assert run(project, "manage.py", "shell", "-v0", "-c", code) == "{}\n"
