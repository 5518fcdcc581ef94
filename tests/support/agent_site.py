"""A real server with a worker for an installed app, which the tests of durable agents kill."""

import contextlib
import sys
from collections import Counter

import psutil

from blixard.errors import ServerUnreachable
from tests.ports import hold_ports
from tests.support.app_project import open_project
from tests.support.processes import answers, descendants
from tests.support.user_environment import users_environment
from tests.waiting import PATIENCE, until


class Site:
    """A server with a worker for the project's app."""

    def __init__(self, project, port):
        self.project = project
        self._port = port
        self.variables = users_environment(project.home) | {
            "BLIXARD_SERVER__URL": f"http://127.0.0.1:{port}",
            "BLIXARD_SERVER__PATIENCE": str(PATIENCE),
            "BLIXARD_STORAGE__DATA_DIR": str(project.home / "data"),
        }
        self.start()

    def start(self):
        self._server = self.project.work("--port", str(self._port), command=("serve",))
        until(lambda: answers(self._port), "the server listens")
        until(self._is_connected)

    def _is_connected(self):
        with contextlib.suppress(ServerUnreachable):
            self.project.client.workers()
            return True
        return False

    def crash(self):
        """Kill the server, the worker and all their processes."""
        children = descendants(self._server.pid)
        self._server.kill()
        for child in children:
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()
        self._server.wait()
        until(lambda: not set(children) & set(self.project._processes.alive()))

    def python(self, *arguments):
        return {"args": [sys.executable, *arguments], "env": self.variables, "cwd": self.project.home}


@contextlib.contextmanager
def open_site(home, source, **variables):
    """``variables`` are added to the environment of the server and its worker."""
    with hold_ports() as port, open_project(home, source) as project:
        project.environment |= variables
        yield Site(project, port)


def count_events(site):
    return Counter(line.split()[0] for line in (site.project.home / "events").read_text().splitlines())


def is_suspended(job):
    return job.detail().attempts[-1].outcome == "suspended"
