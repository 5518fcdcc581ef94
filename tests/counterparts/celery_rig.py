"""The Celery application in ``celery_programs``, with its own server."""

import contextlib
import json
import signal
import subprocess

import pytest

import blixard
from blixard.protocol.bulk import BulkAction, BulkRequest
from tests.counterparts.web_rig import WebProject
from tests.ports import hold_ports
from tests.waiting import PATIENCE, until

VERSIONS = [
    pytest.param("celery_stack", id="newest"),
    pytest.param("celery_oldest", id="oldest", marks=pytest.mark.release),
]
"""The packages of the supported versions of Celery."""
QUICK = ("--without-mingle", "--without-gossip")
UNFINISHED = ("pending", "claimed", "in_progress")
POOLS = ("prefork", "threads", "solo", "gevent", "eventlet")


class CeleryProject(WebProject):
    def __init__(self, home, stack, server, broker, packages):
        super().__init__(home, stack, "celery_programs", packages)
        self.packages = packages
        self._stack = stack
        self._sender = None
        self.url = server or f"http://127.0.0.1:{self.port}"
        if server is None:
            self.start_server()
        self.environment |= {"BLIXARD_SERVER": self.url, "CELERY_BROKER_URL": broker, "TMPDIR": str(home)}
        self.environment.pop("PYTHONDONTWRITEBYTECODE", None)
        self.client = stack.enter_context(blixard.Client(lambda: blixard.open_client(server=self.url)))
        (home / "events").touch()

    @property
    def events(self):
        return (self.home / "events").read_text().splitlines()

    def start_server(self, module="blixard"):
        port = self.url.rpartition(":")[2]
        self.server = self.serve(int(port), module, "serve", "--no-worker", "--port", port)

    def stop_server(self, number=signal.SIGKILL):
        self.server.send_signal(number)
        self.server.wait(PATIENCE)

    def wait_for_job(self, task):
        until(lambda: self.client.job(task).state.is_terminal)
        return self.client.job(task)

    def wait_until_idle(self):
        def list_unfinished():
            return [job.id for job in self.client.jobs(blixard.JobFilter(states=UNFINISHED)).jobs]

        until(lambda: not list_unfinished(), progress=lambda: (list_unfinished(), len(self.events)))

    def apply(self, action, to_queue=None, **where):
        """Run a bulk operation on the application's tasks."""
        tasks = blixard.JobFilter(tag=f"celery:{self.home.name}", **where)
        return self.client.bulk(BulkRequest(action=BulkAction(action), where=tasks, to_queue=to_queue))

    def evaluate(self, expression):
        """Return the value of an expression in ``sender.py``, or the name of its error. A result becomes its ID."""
        if self._sender is None:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            sender = subprocess.Popen([self.python, "sender.py"], cwd=self.home, env=self.environment, **pipes)
            self._sender = self._stack.enter_context(sender)
            self._stack.callback(sender.kill)
        print(expression, file=self._sender.stdin, flush=True)
        return json.loads(self._sender.stdout.readline())

    def switch(self, python, options=""):
        """Use this interpreter and these URL options for the sender, and for the workers that start from now on."""
        self.python = python
        self.environment["CELERY_BROKER_URL"] = f"blixard://{self.home.name}{options}"
        self._sender = None

    def get(self, task_id):
        return self.evaluate(f"get({task_id!r})")

    def run_celery(self, *arguments):
        command = [self.python, "-m", "celery", "-A", "shop", *arguments]
        options = {"cwd": self.home, "env": self.environment, "timeout": PATIENCE}
        return subprocess.run(command, capture_output=True, text=True, check=False, **options)

    def start_worker(self, *flags):
        self.evaluate("None")  # The sender creates the tables.
        before = self.events.count("worker_ready")
        worker = self.start("celery", "-A", "shop", "worker", *flags)
        until(lambda: worker.poll() is not None or self.events.count("worker_ready") > before)
        assert worker.poll() is None, self.log
        return worker

    def start_redis(self):
        from benches.environments import redis

        port = str(self._stack.enter_context(hold_ports()))
        self._processes.start([redis(), "--bind", "127.0.0.1", "--port", port, "--save", ""], cwd=self.home)
        return f"redis://127.0.0.1:{port}"


@contextlib.contextmanager
def open_celery_project(tmp_path_factory, options="", server=None, packages="celery_stack"):
    """Yield a project whose broker URL has a name of its own, followed by ``options``."""
    home = tmp_path_factory.mktemp("shop")
    with contextlib.ExitStack() as stack:
        project = CeleryProject(home, stack, server, f"blixard://{home.name}{options}", packages)
        stack.callback(lambda: print(project.log))
        yield project
