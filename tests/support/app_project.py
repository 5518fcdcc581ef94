"""A project with the installed app of ``shop_app.py``, and its processes."""

import contextlib
import importlib.util
import subprocess
import sys
from pathlib import Path

import msgspec

import blixard
from blixard.domain.job import NewJob
from blixard.domain.payload import FunctionPayload
from blixard.domain.rules.batch import batch_job_id
from tests.support.processes import ProcessTree
from tests.support.user_environment import users_environment
from tests.waiting import until

SOURCE = Path(__file__).with_name("shop_app.py").read_text()
HEALTHY = 100


class Project:
    def __init__(self, home, processes, source=SOURCE):
        self.home, self._processes, self._gates = home, processes, 0
        self.environment = {"BLIXARD_SERVER__SHUTDOWN_GRACE": "1", "BLIXARD_LOG__FORMAT": "text"}
        (home / "events").touch()
        self.deploy(source)
        spec = importlib.util.spec_from_file_location("shop", home / "shop.py")
        self.shop = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(self.shop)
        self.client = blixard.Client(lambda: blixard.open_client(data_dir=home / "data"))

    def deploy(self, source):
        (self.home / "next").write_text(source)
        (self.home / "next").replace(self.home / "shop.py")

    def start(self, *arguments, cwd=None, stderr=None):
        command = [sys.executable, "-P", "-m", "blixard", "--data-dir", self.home / "data", *arguments]
        with (self.home / "log").open("a") as log:
            return self._processes.start(
                command,
                cwd=cwd or self.home,
                env=users_environment(self.home) | self.environment,
                stdout=subprocess.DEVNULL,
                stderr=stderr or log,
            )

    def work(self, *options, command=("worker",), **launch):
        return self.start(*command, "--app", "shop:app", "--processes", "1", "--concurrency", "120", *options, **launch)

    @property
    def log(self):
        return (self.home / "log").read_text()

    def pids(self, event):
        lines = map(str.split, (self.home / "events").read_text().splitlines())
        return [int(pid) for name, pid in lines if name == event]

    def output(self, job_id):
        return "".join(entry.data.decode() for entry in self.client.logs(job_id).entries)

    @contextlib.contextmanager
    def healthy_jobs(self, *, rerun=False):
        """Keep jobs running during the block, then check their results and logs."""
        self._gates += 1
        gate = f"gate{self._gates}"
        batch = self.shop.healthy.submit_batch(range(HEALTHY), [gate] * HEALTHY)
        until(lambda: len(self.pids(gate)) == HEALTHY, "all jobs to run at once")
        try:
            yield
        finally:
            (self.home / gate).touch()
        for index, (number, attempt) in enumerate(batch.results(ordered=True)):
            assert (number, attempt > 1) == (index, rerun)
            assert self.output(batch_job_id(batch.id, index)) == f"start {index}\nend {index}\n"

    def submit_named(self, function, job_id=None, **options):
        spec = self.shop.app.options.changed(options).spec("named", FunctionPayload(function=function))
        return self.shop.app.handle(self.client.submit(spec, NewJob(id=job_id, arguments=msgspec.Raw(b"[[],{}]"))))


@contextlib.contextmanager
def open_project(home, source=SOURCE):
    with contextlib.closing(ProcessTree()) as processes:
        project = Project(home, processes, source)
        with contextlib.closing(project.client), project.shop.app.using(project.client):
            yield project
        print(project.log)


def outcomes(job):
    return [attempt.outcome for attempt in job.detail().attempts]
