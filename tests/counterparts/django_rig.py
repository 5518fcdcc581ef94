"""A Django project on loopback, with its database, web server, mail server, Blixard server and worker."""

import contextlib
import io
import json
import os
import shutil
import signal
import subprocess
import sys
import zipfile
from pathlib import Path

import httpx

import blixard
from tests.counterparts.install import HERE, install_with_dependencies
from tests.integration.data_dirs import make_data_dir
from tests.ports import hold_ports
from tests.support.processes import ROOT, ProcessTree, answers, stop
from tests.waiting import PATIENCE, until

SETTINGS = """
import blixard
INSTALLED_APPS += ["blixard.django", "shop"]
INSTALLED_APPS += ["django.contrib.postgres"] * ("wagtail" in INSTALLED_APPS)
ROOT_URLCONF = "shop.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
LOGGING = dict(version=1, disable_existing_loggers=True)
MEDIA_ROOT = BASE_DIR / "media"
DATABASES["default"].update({database!r}, CONN_MAX_AGE=None)
globals().pop("MAILERS", None)
EMAIL_BACKEND, EMAIL_HOST, EMAIL_PORT = "django.core.mail.backends.smtp.EmailBackend", "127.0.0.1", {smtp}
TASKS = dict(
    default=dict(BACKEND="blixard.django.Backend", QUEUES=["default", "mail"], OPTIONS=dict(retries=0, tasks={{
        "shop.tasks.fail_once": dict(retry=blixard.RetryPolicy(retries=1, delay=0.01)),
        "shop.tasks.find_order": dict(retry=blixard.RetryPolicy(max_lost=100)),
        "shop.tasks.create_in_transaction": dict(retries=2),
        "shop.tasks.limited": dict(limits=["api"]),
        "shop.tasks.describe_process": dict(schedule="0 3 29 2 *"),
    }})),
    immediate=dict(BACKEND="{framework}.backends.immediate.ImmediateBackend", QUEUES=[]),
)
"""


class ProjectError(Exception):
    """An expression raised inside the project."""


class Site:
    def __init__(self, directory, stack, python=None):
        self.python = python or install_with_dependencies("wagtail_packages")
        self.bin = self.python.parent
        self.root, self.project = directory, directory / "project"
        self.project.mkdir()
        first = stack.enter_context(hold_ports())
        self.ports = {name: first + n for n, name in enumerate(("server", "web", "smtp", "postgres"))}
        self.url = f"http://127.0.0.1:{self.ports['server']}"
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(directory),
            "PYTHONPATH": str(ROOT / "src"),
            "PYTHONUNBUFFERED": "1",
            "BLIXARD_STORAGE__DATA_DIR": str(make_data_dir(directory)),
            "BLIXARD_SERVER__PORT": str(self.ports["server"]),
        }
        self.commands, self.processes = {}, {}
        self._stack, self._tree = stack, stack.enter_context(contextlib.closing(ProcessTree()))
        self.web = stack.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{self.ports['web']}", timeout=PATIENCE))

    def run(self, *command):
        subprocess.run(command, cwd=self.project, env=self.environment, check=True)

    def start(self, name, *command):
        """Start a program, or start it again, and wait until it listens."""
        command = self.commands.setdefault(name, command)
        with (self.root / f"{name}.log").open("a") as log:
            process = self._tree.start(command, cwd=self.project, env=self.environment, stdout=log, stderr=log)
        self.processes[name] = process
        if name in self.ports:
            until(lambda: process.poll() is not None or answers(self.ports[name]))
            assert process.poll() is None, self.log(name)
        if name == "postgres":
            until(lambda: "ready" in (self.root / "postgres/postmaster.pid").read_text().splitlines()[-1])

    @contextlib.contextmanager
    def stopped(self, name, number=signal.SIGTERM):
        stop(self.processes[name], number)
        try:
            yield
        finally:
            self.start(name)

    def log(self, name):
        return (self.root / f"{name}.log").read_text()

    def create_wagtail(self):
        """Wagtail's own template, on Django 6, PostgreSQL and gunicorn."""
        unprivileged = ("unshare", "--map-user=1000", "--map-group=1000") * (os.geteuid() == 0)  # It refuses root.
        data, port = self.root / "postgres", str(self.ports["postgres"])
        self.run(*unprivileged, self.bin / "initdb", "-D", data, "-U", "shop", "-E", "UTF8", "--no-sync")
        self.start("postgres", *unprivileged, self.bin / "postgres", "-FD", data, "-h127.0.0.1", "-p", port, "-k", "")
        self._stack.callback(lambda: stop(self.processes["postgres"], signal.SIGINT))  # Frees its shared memory.
        self.run(self.bin / "wagtail", "start", "mysite", ".")
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop", "HOST": "127.0.0.1"}
        self._set_up("mysite/settings/dev.py", database | {"PORT": port}, "django.tasks")
        self.start("web", self.bin / "gunicorn", "--preload", "-w2", f"-b127.0.0.1:{self.ports['web']}", "mysite.wsgi")

    def create_backport(self):
        """Django's own template, on Django 5.2 and SQLite."""
        self.python = Path(sys.executable)
        self.run(self.python, "-m", "django", "startproject", "mysite", ".")
        self._set_up("mysite/settings.py", {"OPTIONS": {"timeout": PATIENCE}}, "django_tasks")
        self.start("web", self.python, "manage.py", "runserver", "--noreload", str(self.ports["web"]))

    def _set_up(self, settings, database, framework):
        shutil.copytree(HERE / "django_shop", self.project / "shop")
        with (self.project / settings).open("a") as file:
            file.write(SETTINGS.format(database=database, smtp=self.ports["smtp"], framework=framework))
        self.start("smtp", self.bin / "python", "-m", "aiosmtpd", "-nl", f"127.0.0.1:{self.ports['smtp']}")
        self.start("server", "env", "-uBLIXARD_SERVER", sys.executable, "-m", "blixard", "serve", "--no-worker")
        self.environment["BLIXARD_SERVER"] = self.url
        self.client = self._stack.enter_context(blixard.App("test", server=self.url).client)
        console = [self.python, "manage.py", "shell", "-v0", "-c", "from shop.console import serve; serve()"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self._console = subprocess.Popen(console, cwd=self.project, env=self.environment, **pipes)
        self._stack.enter_context(self._console)
        self.eval("manage('migrate', '--run-syncdb')")
        self.start("worker", self.python, "manage.py", "blixard", "worker", "--processes", "1")

    def eval(self, code):
        """Return the value of an expression in ``django_shop/console.py``. Statements may precede it."""
        print(code, file=self._console.stdin, flush=True)
        reply = json.loads(self._console.stdout.readline())
        if "error" in reply:
            raise ProjectError(reply["error"])
        return reply["value"]

    def wait(self, job_id, statuses=("SUCCESSFUL", "FAILED")):
        """Return the description of a task's result once it has one of these statuses."""

        def describe():
            assert self.processes["worker"].poll() is None, self.log("worker")
            result = self.eval(f"describe({job_id!r})")
            return result["status"] in statuses and result

        return until(describe)

    def call(self, expression):
        return self.wait(self.eval(f"{expression}.id"))

    def signals(self, job_id):
        lines = (self.project / "signals.log").read_text().splitlines()
        return sorted(line.partition(" ")[2] for line in lines if line.startswith(job_id))

    def jobs(self, **where):
        jobs, cursor = [], None
        while True:
            page = self.client.jobs(blixard.JobFilter(**where), limit=1000, cursor=cursor)
            jobs += page.jobs
            if not (cursor := page.cursor):
                return jobs

    def drain(self):
        def count():
            rows = self.eval("tasks.OutboxRow.objects.filter(error=None).count()")
            return rows + len(self.jobs(states=("pending", "claimed", "in_progress")))

        until(lambda: not count(), "all tasks have finished", progress=count)


def check_uploads_example(site):
    """Run the copy of ``examples/django_uploads`` that is the site's project."""

    def inspect(content):
        url = f"/uploads/{site.web.post('/uploads/', files={'file': content}).json()['id']}/"
        return until(lambda: site.web.get(url).json()["report"])

    with zipfile.ZipFile(archive := io.BytesIO(), "w") as writer:
        writer.writestr("notes.txt", "one\ntwo\n")
    site.run(site.python, "manage.py", "migrate")
    site.start("server", site.python, "manage.py", "blixard", "serve", "--processes", "1")
    site.start("web", site.python, "manage.py", "runserver", "--noreload", str(site.ports["web"]))
    assert inspect(archive.getvalue()) == {"lines": {"notes.txt": 2}}
    assert inspect(b"no archive") == {"error": "BadZipFile"}
    with contextlib.closing(blixard.App("test", server=site.url)) as app:
        assert {job.name: job.isolation for job in app.client.jobs().jobs} == {
            "uploads.tasks.inspect_upload": "minimal",
            "archives.count_lines": "standard",
        }
        assert app.job(shutil.which).submit(str(site.project / "db.sqlite3"), mode=0).result(PATIENCE) is None
