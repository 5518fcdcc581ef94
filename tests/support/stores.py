"""Real servers and workers that share a declared token, whichever store they have."""

import contextlib
import json
import os
import subprocess
import sys

import pytest

from blixard.core.services.teams.tokens import new_secret
from blixard.system.filesystem import write_private
from tests.ports import hold_ports
from tests.support.fleet import Program
from tests.waiting import PATIENCE


class Site:
    def __init__(self, directory, stack):
        self.directory = directory
        self.token = new_secret()
        self._stack = stack
        write_private(directory / "token", self.token.encode())

    def serve(self, name):
        port = self._stack.enter_context(hold_ports())
        tokens = [{"name": "all", "role": "owner", "file": str(self.directory / "token")}]
        env = {"BLIXARD_SERVER__DECLARED_TOKENS": json.dumps(tokens)}
        server = self.start(name, "serve", "--no-worker", "--port", str(port), ready="press Ctrl-C", env=env)
        server.url = f"http://127.0.0.1:{port}"
        return server

    def work(self, name, url, store_id=""):
        env = {"BLIXARD_TOKEN": self.token, "BLIXARD_STORAGE__ID": store_id, "BLIXARD_WORKER__TYPES": "process"}
        return self.start(name, "worker", "--server", url, "--name", name, ready="opened session", env=env)

    def start(self, name, *arguments, ready, env):
        program = Program(self.directory / name, *arguments, ready=ready, env=env | {"BLIXARD_LEASES__DURATION": "3"})
        self._stack.callback(program.stop)
        return program.start()


@pytest.fixture
def site(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Site(tmp_path, stack)


def run(data_dir, *arguments, store_id=""):
    command = [sys.executable, "-m", "blixard", "--data-dir", data_dir, *arguments]
    env = os.environ | {"BLIXARD_STORAGE__ID": store_id}
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=PATIENCE, check=False)


def read_store_id(data_dir):
    return json.loads(run(data_dir, "status", "--json").stdout)["cluster"]["store_id"]
