"""Servers and workers that run persistent sandboxes.

As a program, this is ``blixard`` with one fault: it kills itself, or finds the disk full, at the step of a pause or
resume that the file ``DATA_DIR.fault`` names.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from blixard import Client, Sandbox
from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.core.storage.sealing import KEY_FILE, encode_key
from blixard.errors import StoreFull
from blixard.protocol.route import PREFIX
from blixard.protocol.tokens import CreateTokenRequest, Scope
from blixard.system.filesystem import write_private
from tests.ports import hold_ports
from tests.support import own_user
from tests.support.processes import ROOT, stop
from tests.waiting import PATIENCE, until


class Program:
    """A ``blixard`` command with its own data directory, which can be killed and started again."""

    def __init__(self, data_dir, *words, ready, env=None):
        self.data_dir, self.name, self.process = data_dir, data_dir.name, None
        self.env = {"BLIXARD_LOG__LEVEL": "info", **(env or {})}
        self._words, self._ready, self._seen = words, ready, 0

    @property
    def log(self):
        return self.data_dir.with_suffix(".log").read_text()

    def start(self):
        if self.process is not None and self.process.poll() is None:
            return self
        command = [sys.executable, "-m", __name__, "--data-dir", self.data_dir, *self._words]
        with self.data_dir.with_suffix(".log").open("ab") as log:
            self._seen = len(self.log)
            self.process = subprocess.Popen(command, stdout=log, stderr=log, cwd=ROOT, env=os.environ | self.env)
        until(lambda: self._ready in self.log[self._seen :] or self.process.poll() is not None)
        assert self.process.poll() is None, self.log
        return self

    def stop(self, number=signal.SIGKILL):
        return self.process and stop(self.process, number)

    def fail_at(self, step):
        self.data_dir.with_suffix(".fault").write_text(step)

    def copy_of(self, box):
        return self.data_dir / "worker-boxes" / box.id


def connect(url, **options):
    return Client(lambda: HttpClient(ServerAddress(url=url, **options)))


class Fleet:
    """A client of a server or cluster, and workers that only dial out."""

    server = None

    def __init__(self, directory, url, stack, ca_file=None):
        self.directory, self.url, self.workers, self._stack = directory, url, [], stack
        self.client = stack.enter_context(connect(url, ca_file=ca_file, retry_window=PATIENCE))
        self.token = self.client.create_token(
            CreateTokenRequest(name=directory.name[-20:], scopes=(Scope.WORKER,))
        ).secret
        self._env = {"BLIXARD_TOKEN": self.token} | ({"BLIXARD_SERVER__CA_FILE": str(ca_file)} if ca_file else {})

    def add_worker(self, name, *options, url=None, env=None):
        words = (
            "--server",
            url or self.url,
            "--name",
            name,
            "--label",
            f"name={name}",
            *(options or ("--sandboxes", "8")),
        )
        worker = Program(self.directory / name, "worker", *words, ready="accepting up to", env=self._env | (env or {}))
        self._stack.callback(worker.stop)
        self.workers.append(worker)
        return worker.start()

    def sessions(self, worker):
        return [view.session for view in self.client.workers() if view.name == worker.name]

    def holder(self, box):
        name = box.info().worker
        return next(worker for worker in self.workers if worker.name == name)

    def move(self, box):
        """Pause a sandbox and resume it on another worker."""
        holder = self.holder(box)
        box.pause()
        with self.cordoned(holder):
            assert box.resume().worker != holder.name

    @contextlib.contextmanager
    def cordoned(self, worker):
        sessions = self.sessions(worker)
        for session in sessions:
            self.client.cordon_worker(session)
        try:
            yield
        finally:
            for session in set(sessions) & set(self.sessions(worker)):
                self.client.uncordon_worker(session)

    def lose(self, worker, number=signal.SIGKILL):
        """Kill or freeze a worker, and end its session without waiting for its lease to expire."""
        worker.process.send_signal(number)
        if number == signal.SIGKILL:
            worker.stop()
        for session in self.sessions(worker):
            url, headers = f"{self.url}{PREFIX}/workers/{session}", {"Authorization": f"Bearer {self.token}"}
            own_user.request("DELETE", url, headers=headers).raise_for_status()

    def delete_sandboxes(self):
        for view in Sandbox.list(client=self.client):
            self.client.sandboxes.end(view.id)


@contextlib.contextmanager
def served_fleet(directory, lease="60s"):
    """Yield the fleet of a standalone server that runs no sandboxes itself."""
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(hold_ports())
        env = {"BLIXARD_LEASES__DURATION": lease, "BLIXARD_SANDBOX__LOCAL": "false"}
        server = Program(
            directory / "server", "serve", "--no-worker", "--port", str(port), ready="listening on", env=env
        )
        stack.callback(server.stop)
        server.start()
        fleet = Fleet(directory, f"http://127.0.0.1:{port}", stack)
        fleet.server = server
        yield fleet


@contextlib.contextmanager
def clustered_fleet(directory, *, worker=False):
    """Yield the fleet of three nodes with TLS. ``fleet.run`` runs a coroutine of ``fleet.cluster``."""
    from tests.cluster.served import ServedCluster

    with contextlib.ExitStack() as stack:
        run = stack.enter_context(asyncio.Runner(loop_factory=asyncio.new_event_loop)).run
        cluster = ServedCluster(directory, 3, worker=worker, tls=True)
        stack.callback(lambda: run(cluster.stop()))
        for node in cluster.nodes:  # as `cluster join` does
            write_private(node.data_dir / KEY_FILE, encode_key(bytes(32)).encode())
        run(cluster.start())
        fleet = Fleet(directory, cluster.urls, stack, cluster.nodes[0].address.ca_file)
        fleet.cluster, fleet.run = cluster, run
        yield fleet


def _inject(trigger):
    from blixard.sandboxes.fleet.store import RemoteStore
    from blixard.sandboxes.fleet.worker_calls import SIGNATURES, WorkerCalls

    def is_due(step):
        if due := trigger.exists() and trigger.read_text() == step:
            trigger.unlink()
        return due

    def wrap(function, get_name):
        async def wrapped(self, *arguments):
            name = get_name(*arguments)
            if trigger.exists() and trigger.read_text() == f"full at {name}":
                raise StoreFull("the disk is full")
            if is_due(f"before {name}"):
                os.kill(os.getpid(), signal.SIGKILL)
            result = await function(self, *arguments)
            if is_due(f"after {name}"):
                os.kill(os.getpid(), signal.SIGKILL)
            return result

        wrapped.__name__ = function.__name__
        return wrapped

    RemoteStore.call = wrap(RemoteStore.call, lambda method, *_: method.__name__)
    for name in SIGNATURES:
        setattr(WorkerCalls, name, wrap(getattr(WorkerCalls, name), lambda *_, name=name: name))


if __name__ == "__main__":
    import runpy

    _inject(Path(sys.argv[2]).with_suffix(".fault"))
    runpy.run_module("blixard", run_name="__main__")
