"""A directory with the programs of ``web_programs``, in which Celery, gevent and gunicorn can be imported."""

import contextlib
import shutil
import sys

from tests.counterparts.install import HERE, install
from tests.integration.data_dirs import make_data_dir
from tests.ports import hold_ports
from tests.support.processes import ProcessTree, answers
from tests.support.user_environment import users_environment
from tests.waiting import until


class WebProject:
    def __init__(self, home, stack, programs="web_programs", packages="web_stack"):
        self.home = home
        self.python = sys.executable
        shutil.copytree(HERE / programs, home, dirs_exist_ok=True, ignore=shutil.ignore_patterns("__*"))
        self.port = stack.enter_context(hold_ports())
        self._processes = stack.enter_context(contextlib.closing(ProcessTree()))
        self.environment = users_environment(home) | {
            "PYTHONPATH": str(next(install(packages).glob("lib/*/site-packages"))),
            "BLIXARD_STORAGE__DATA_DIR": str(make_data_dir(home)),
        }
        (home / "log").touch()

    @property
    def log(self):
        return (self.home / "log").read_text()

    def start(self, module, *arguments):
        command = [self.python, "-m", module, *arguments]
        with (self.home / "log").open("a") as log:
            return self._processes.start(command, cwd=self.home, env=self.environment, stdout=log, stderr=log)

    def serve(self, port, module, *arguments):
        """Start a program that listens on ``port``, and return its process."""
        process = self.start(module, *arguments)
        until(lambda: process.poll() is not None or answers(port))
        assert process.poll() is None
        return process


@contextlib.contextmanager
def open_web_project(home):
    with contextlib.ExitStack() as stack:
        project = WebProject(home, stack)
        stack.callback(lambda: print(project.log))
        yield project
