"""Runs servers, workers and clients of this release and an earlier one."""

import contextlib
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.ports import hold_ports
from tests.support import own_user, previous_release
from tests.support.processes import ProcessTree, answers
from tests.support.user_environment import users_environment
from tests.waiting import until


class Site:
    """A directory with a server. Methods take the release to run, which is ``old`` or ``new``."""

    def __init__(self, home, port, processes, old_version):
        self.home, self.port, self._processes = home, port, processes
        self.old_version = old_version
        self.url, self.e2b_url = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{port + 1}"

    def _options(self, release, *, local=False):
        python = previous_release.python(self.old_version) if release == "old" else Path(sys.executable)
        environment = users_environment(self.home)
        environment["PATH"] = f"{python.parent}:{environment['PATH']}"
        environment.pop("PYTHONPATH", None)
        if not local:
            environment |= {"BLIXARD_SERVER__URL": self.url, "BLIXARD_STORAGE__DATA_DIR": str(self.home / release)}
        return {"cwd": self.home, "env": environment}

    def serve(self, release):
        command = ["blixard", "serve", "--no-worker", "--port", str(self.port), "--e2b", str(self.port + 1)]
        server = self._processes.start(command, **self._options(release, local=True))
        until(lambda: server.poll() is not None or answers(self.port + 1), "the server listens")
        assert (self.get("health/live")["version"] == self.old_version) == (release == "old")
        return server

    def work(self, release):
        before = len(self.get("workers"))
        worker = self._processes.start(["blixard", "worker", "--slots", "4"], **self._options(release))
        until(lambda: len(self.get("workers")) > before, "the worker has registered")
        return worker

    def run(self, release, *command, fails=False, local=False, timeout=None):
        """Return the command's output, or its error output if it is expected to fail."""
        options = self._options(release, local=local) | {"timeout": timeout}
        done = subprocess.run(command, input="", capture_output=True, text=True, check=False, **options)
        assert bool(done.returncode) == fails, done.stdout + done.stderr
        return (done.stderr if fails else done.stdout).strip()

    def get(self, path):
        return own_user.get(f"{self.url}/api/v1/{path}").raise_for_status().json()

    def start_jobs(self, release, program):
        """Run a program of this folder with ``start``. Return the IDs that it prints, once they all wait for "go"."""
        shutil.copy(Path(__file__).with_name(program), self.home)
        jobs = self.run(release, "python", program, "start").split()
        for job in jobs:
            until(lambda job=job: "the signal 'go'" in str(self.get(f"jobs/{job}/why")), "the job is suspended")
        return jobs


@contextlib.contextmanager
def open_site(old_version=previous_release.VERSION):
    with (
        tempfile.TemporaryDirectory(prefix="mixed-") as home,
        hold_ports() as port,
        contextlib.closing(ProcessTree()) as processes,
    ):
        Path(home).chmod(0o755)  # A root worker runs jobs as another user.
        yield Site(Path(home), port, processes, old_version)
