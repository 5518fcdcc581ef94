"""Clients and servers on imitations of macOS. tests/counterparts/deploy runs the clients with Windows Python."""

import contextlib
import os
import shlex
import subprocess
import sys

import httpx
import pytest

from tests.integration.serve_rig import running
from tests.migrated_store import prepare_data_dir
from tests.support.macos.runner import IMITATE, WITHOUT_APPLES_CALLS, run_tests
from tests.support.processes import ROOT, started, stop
from tests.waiting import PATIENCE, until

ECHO = ("run", "--isolation", "minimal", "--", "echo", "hello")
WAITS = """
import contextlib
import blixard

app = blixard.App("waits")

@app.job
def sandboxed(): ...

@app.job(isolation="minimal", workflow=True)
def trusted():
    sandboxed.submit().result()

if __name__ == "__main__":
    first = sandboxed.submit()
    for job in (first, trusted.options(after=[first]).submit(), trusted.submit()):
        try:
            while True:
                with contextlib.suppress(blixard.errors.WaitTimedOut):
                    job.result(timeout=0.5)
        except blixard.errors.NotSupportedHere as error:
            print(error.hint)
"""


class Host:
    """Runs commands on a data directory whose path is too long for a socket."""

    def __init__(self, directory, prefix=IMITATE, **variables):
        self.data_dir = directory / "Application Support" / ("x" * 110)
        self.data_dir.mkdir(parents=True)
        prepare_data_dir(self.data_dir)
        self.log = directory / "log"
        self.command = [*prefix, sys.executable, "-m", "blixard"]
        self.environment = os.environ | variables
        self.environment |= {"BLIXARD_STORAGE__DATA_DIR": str(self.data_dir), "BLIXARD_LOG__FORMAT": "text"}

    def run(self, *arguments, code=0):
        options = {"env": self.environment, "stdin": subprocess.DEVNULL, "timeout": PATIENCE}
        done = subprocess.run([*self.command, *arguments], capture_output=True, text=True, check=False, **options)
        assert done.returncode == code, done.stderr
        return done.stderr if code else done.stdout.strip()

    @contextlib.contextmanager
    def serve(self, *flags):
        command = [*self.command, "serve", "--port", "0", *flags]
        with self.log.open("w") as log, started(command, env=self.environment, stderr=log) as (process, line):
            yield line.split()[-1]
            assert stop(process) == 0


def test_client_tasks(tmp_path):
    create = ["--data-dir", tmp_path / "data", "token", "create", "mac", "--scope", "admin"]
    token = subprocess.check_output([sys.executable, "-m", "blixard", *create], text=True).strip()
    (tmp_path / "client").mkdir()
    with running(tmp_path / "data", worker=True) as server:
        variables = {"BLIXARD_SERVER": server.url, "BLIXARD_TOKEN": token}
        command = [*IMITATE, sys.executable, ROOT / "tests/support/client_program.py"]
        output = subprocess.check_output(command, cwd=tmp_path / "client", env=os.environ | variables, text=True)
        stop(server.process)
    assert output == "passed on darwin\n"


@pytest.mark.parametrize("prefix", [(), pytest.param(IMITATE, marks=pytest.mark.release)], ids=["linux", "macos"])
def test_serve_in_a_long_directory(tmp_path, prefix):
    host = Host(tmp_path, prefix)
    with host.serve():
        assert host.run(*ECHO) == "hello"


def test_only_the_socket_needs_no_token(tmp_path):
    host = Host(tmp_path)
    with host.serve("--no-worker") as url, httpx.Client(base_url=url, timeout=PATIENCE) as browser:
        refused = browser.get("/api/v1/jobs")
        assert refused.status_code == 401
        assert "blixard token create" in refused.json()["hint"]
        assert browser.get("/ui/jobs").status_code == 401
        host.run("--server", url, "jobs")
        advice = until(lambda: host.log.read_text().partition("signs you in, run: blixard ")[2])
        assert browser.get(host.run(*shlex.split(advice.splitlines()[0])), follow_redirects=True).status_code == 200


def test_store_calls(tmp_path):
    command = [*IMITATE, sys.executable, ROOT / "tests/support/macos/store_program.py"]
    assert "network file system (smbfs)" in subprocess.check_output(command, cwd=tmp_path, text=True)


@pytest.mark.release
def test_an_unidentified_peer_needs_a_token(tmp_path):
    host = Host(tmp_path, (), **WITHOUT_APPLES_CALLS)
    with host.serve("--no-worker"):
        advice = host.run("jobs", code=2).split("`")[1]
    host.environment["BLIXARD_TOKEN"] = host.run(*advice.split()[1:])
    with host.serve():
        until(lambda: "opened session" in host.log.read_text(), "the server's worker has connected")
        host.run("jobs")


@pytest.mark.release
def test_maintenance_commands(tmp_path):
    host = Host(tmp_path, BLIXARD_CACHE=str(tmp_path / "cache"), HOME=str(tmp_path))
    assert host.run(*ECHO) == "hello"
    host.run("backup", tmp_path / "backup")
    host.run("verify", tmp_path / "backup")
    host.run("compact")
    assert "is a backup" in host.run("--data-dir", tmp_path / "backup", "jobs", code=2)
    (host.data_dir / ".DS_Store").touch()
    host.run("uninstall", "--yes")
    host.run("restore", tmp_path / "backup")
    assert "completed" in host.run("jobs")


@pytest.mark.release
def test_linux_features_are_refused(tmp_path):
    host = Host(tmp_path)
    assert "minimal" in host.run("run", "--", "true", code=2)
    assert "Linux" in host.run("sandbox", "create", "box", code=2)
    with host.serve():
        assert "minimal" in host.run("run", "--", "true", code=2)
        assert "Linux" in host.run("sandbox", "create", "box", code=2)


@pytest.mark.release
@pytest.mark.timeout(1800)
def test_default_tier():
    run_tests("--tier", "default", "-n", "2")


@pytest.mark.release
def test_types():
    subprocess.run([sys.executable, "-m", "tests.support.macos.check_types"], cwd=ROOT, check=True)


@pytest.mark.release
@pytest.mark.parametrize("is_served", [False, True], ids=["embedded", "served"])
def test_waiting_behind_a_sandboxed_job_is_refused(tmp_path, is_served):
    host = Host(tmp_path)
    program = tmp_path / "program" / "waits.py"
    program.parent.mkdir()
    program.write_text(WAITS)
    host.run("token", "create", "browser", "--scope", "admin")
    with host.serve() if is_served else contextlib.nullcontext():
        output = subprocess.check_output([*IMITATE, sys.executable, program], env=host.environment, timeout=PATIENCE)
    assert output.count(b"DEFAULT_ISOLATION=minimal") == 3


@pytest.mark.release
def test_nothing_runs_without_a_list_of_processes(tmp_path):
    host = Host(tmp_path, (), **WITHOUT_APPLES_CALLS)
    assert "proc_listpids" in host.run(*ECHO, code=1)
    assert "proc_listpids" in host.run("serve", "--port", "0", "--app", "shop:app", "--reload", code=2)
