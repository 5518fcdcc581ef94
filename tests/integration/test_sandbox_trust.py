"""Sandboxed code never counts as the server's user. Every request goes to a server that these tests start."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest

from blixard import CommandPayload, JobSpec, Sandbox, open_client
from blixard.client.blocking import Client
from blixard.domain.grants import Grants
from blixard.domain.requirements import Isolation
from blixard.domain.state_machine import JobState
from blixard.errors import Forbidden
from blixard.execution.vm import control
from blixard.sandboxes import host_calls
from tests.integration.ordinary_user import CHECKOUT
from tests.integration.serve_rig import Running, running
from tests.integration.wasm_rig import WasmRig
from tests.support import own_user
from tests.support.certificates import make_certificate
from tests.support.host import UID, words_for_user
from tests.waiting import PATIENCE

CLIENT = """
import ctypes, http.client, json, os, socket, sys
JOB = {"spec": {"name": "id", "payload": {"kind": "command", "argv": ["true"]},
                "requirements": {"isolation": "minimal"}}, "jobs": [{"arguments": []}]}
def connect(address):
    if isinstance(address, tuple):
        return socket.create_connection(address)
    connected = socket.socket(socket.AF_UNIX)
    connected.connect(address)
    return connected
def request(connected, path="/api/v1/jobs", method="POST", **headers):
    link = http.client.HTTPConnection("127.0.0.1")
    link.sock = connected
    link.request(method, path, json.dumps(JOB), {"Content-Type": "application/json", **headers})
    response = link.getresponse()
    print(response.status, response.read().decode().replace("\\n", " "))
"""


@dataclass
class Machine:
    """A user's home directory with two servers. ``client`` submits to the first, whose worker runs the jobs."""

    home: Path
    data_dir: Path
    own: Running
    second: Running
    e2b_port: int
    client: Client

    def run(self, code, *, secrets=(), **grants):
        payload = CommandPayload(argv=(sys.executable, "-c", CLIENT + code))
        job = self.client.submit(JobSpec(name="test", payload=payload, grants=Grants(**grants), secrets=secrets))
        state = self.client.result(job, timeout=PATIENCE).state
        output = b"".join(entry.data for entry in self.client.logs(job).entries).decode()
        assert state is JobState.COMPLETED, (output, self.client.job(job))
        return output


@pytest.fixture(scope="module")
def machine():
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        home = Path(name)
        data_dir, config = home / "state" / "data", home / ".config" / "blixard"
        config.mkdir(parents=True)
        (config / "logins.json").write_text("{}")
        (home / "notes").write_text("visible")
        (home / "settings.toml").write_text('# token = "blx_example"\n')
        make_certificate(home / "certificate.pem", home / "key.pem")
        patch.setenv("XDG_CONFIG_HOME", str(config.parent))
        patch.setenv("CONFIG_FILE", str(home / "settings.toml"))
        patch.setenv("SSL_CERT_FILE", str(home / "certificate.pem"))
        with socket.create_server(("127.0.0.1", 0)) as probe:
            e2b_port = probe.getsockname()[1]
        with (
            running(data_dir, {"e2b_port": e2b_port}, worker=True) as own,
            running(home / "second") as second,
            Client(lambda: open_client(data_dir=data_dir)) as client,
        ):
            yield Machine(home, data_dir, own, second, e2b_port, client)


def address_of(server):
    return "127.0.0.1", int(server.url.rpartition(":")[2])


def host_of(server):
    return server.url.partition("//")[2]


def assert_refused(output):
    status, _, body = output.partition(" ")
    assert status == "401", output
    assert "--secret " in json.loads(body)["hint"]


def run_on_host(code):
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout


def test_the_users_own_programs_need_no_token_on_the_socket(machine):
    addresses = address_of(machine.own), str(machine.own.socket)
    output = run_on_host(f"{CLIENT}for address in {addresses}: request(connect(address))")
    assert [line[:3] for line in output.splitlines()] == ["401", "201"]


def test_the_sdk_needs_no_token_in_a_process_that_cannot_be_inspected(machine):
    code = f"""
import ctypes, blixard
ctypes.CDLL(None).prctl(4, 0)  # PR_SET_DUMPABLE, as after setuid()
with blixard.Client(lambda: blixard.open_client(server={machine.second.url!r})) as client:
    print(client.secrets.list())
"""
    assert run_on_host(code).strip() in {"[]", "()"}


def test_the_users_own_worker_needs_no_token(machine):
    spec = JobSpec(name="test", payload=CommandPayload(argv=("echo", "done")), queue="remote")
    command = [sys.executable, "-m", "blixard", "worker", "--queue", "remote"]
    variables = {"BLIXARD_SERVER": machine.second.url, "BLIXARD_STORAGE__DATA_DIR": str(machine.home / "worker")}
    with (
        subprocess.Popen(command, env=os.environ | variables) as worker,
        Client(lambda: open_client(server=machine.second.url)) as client,
    ):
        try:
            assert client.result(client.submit(spec), timeout=PATIENCE).state is JobState.COMPLETED
        finally:
            worker.terminate()


@pytest.mark.parametrize("server", ["own", "second"])
@pytest.mark.parametrize("way", ["network", "host", "socket"])
def test_a_job_needs_a_token(machine, server, way):
    target = getattr(machine, server)
    address, grants = {
        "network": (address_of(target), {"network": True}),
        "host": (address_of(target), {"hosts": (host_of(target),)}),
        "socket": (str(target.socket), {"write": (str(target.socket.parent),)}),
    }[way]
    assert_refused(machine.run(f"request(connect({address!r}))", **grants))


def test_a_job_needs_a_token_for_mcp_the_dashboard_and_e2b(machine):
    address = address_of(machine.own)
    code = f"""
request(connect({address}), "/mcp")
request(connect({address}), "/ui/jobs", "GET")
request(connect(("127.0.0.1", {machine.e2b_port})), "/sandboxes", "GET")
"""
    assert [line[:3] for line in machine.run(code, network=True).splitlines()] == ["401"] * 3


def test_a_job_needs_a_token_after_the_process_that_connected_has_exited(machine):
    code = f"""
connected = socket.socket(socket.AF_UNIX)
if not os.fork():
    connected.connect({str(machine.second.socket)!r})
    os._exit(0)
os.wait()
request(connected)
"""
    assert_refused(machine.run(code, read=(str(machine.home),)))


def test_a_job_needs_a_token_through_the_key_gateway(machine):
    tls = {"tls_certificate": str(machine.home / "certificate.pem"), "tls_key": str(machine.home / "key.pem")}
    with running(machine.home / "tls", tls) as server:
        machine.client.secrets.set("service", "not-a-token", host=host_of(server), header="X-Key: {}")
        assert_refused(machine.run('request(connect(("service.key", 80)))', hosts=(host_of(server), "service.key")))


def test_a_job_with_a_token_is_served(machine):
    with running(machine.home / "tokens") as server:
        token = own_user.create_token(server.url, "submit")
        machine.client.secrets.set("JOB_TOKEN", token)
        code = f"""
for address in {address_of(server), str(server.socket)}:
    request(connect(address), Authorization="Bearer " + os.environ["JOB_TOKEN"])
"""
        output = machine.run(code, secrets=("JOB_TOKEN",), network=True, read=(str(server.socket.parent),))
        assert [line[:3] for line in output.splitlines()] == ["201", "201"]
        assert_refused(machine.run(f"request(connect({address_of(server)}))", network=True))


@pytest.mark.parametrize("way", ["network", "host"])
def test_a_persistent_sandbox_needs_a_token_and_cannot_see_the_data_directory(machine, way):
    allow_net = True if way == "network" else [host_of(machine.own)]
    with Sandbox.create(client=machine.client, allow_net=allow_net, allow_read=[machine.home]) as sandbox:
        sandbox.files.write("client.py", f"{CLIENT}request(connect({address_of(machine.own)}))")
        assert_refused(sandbox.commands.run(f"{sys.executable} client.py").stdout)
        assert sandbox.commands.run(f"ls -A {machine.data_dir}").stdout == ""


def test_a_job_cannot_use_the_socket_of_the_persistent_sandboxes(machine):
    path = str(machine.data_dir / "boxes" / host_calls.SOCKET)
    call = host_calls.encode_frame(host_calls.HostCall("list_sandboxes", "default", {}, b"\xc0", b"\x80", ""))
    code = f"connected = connect({path!r}); connected.sendall({call!r}); print(connected.recv(4096))"
    with Sandbox.create(client=machine.client):
        assert "may not use this socket" in machine.run(code, read=(str(machine.data_dir),))


async def test_a_job_cannot_use_the_socket_of_a_vm_manager(machine):
    directory = machine.home / "vm"
    directory.mkdir()
    server = control.ControlServer(None, directory / "control")  # a refused request never reaches the manager
    request = msgspec.json.encode(control.ListVms()) + b"\n"
    code = f"connected = connect('{directory}/control'); connected.sendall({request!r}); print(connected.recv(4096))"
    await server.start()
    try:
        assert Forbidden.code in await asyncio.to_thread(machine.run, code, read=(str(directory),))
    finally:
        await server.stop()


def sockets_of_tree(pid):
    """Return the inodes of the sockets of a process and its descendants."""
    found = set()
    with contextlib.suppress(OSError):  # it has exited, or belongs to a sandbox
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            found = found.union(*map(sockets_of_tree, children.read_text().split()))
        found.update(str(link.stat().st_ino) for link in Path(f"/proc/{pid}/fd").iterdir() if link.is_socket())
    return found


def test_a_job_with_the_network_finds_no_abstract_socket_of_blixard(machine):
    with Sandbox.create(client=machine.client):
        table = machine.run("print(open('/proc/net/unix').read())", network=True)
        own = sockets_of_tree(machine.own.process.pid)
    names = [words[7] for words in map(str.split, table.splitlines()) if len(words) > 7 and words[6] in own]
    assert names
    assert not [name for name in names if name.startswith("@")]


@pytest.mark.parametrize("grant", ["read", "write"])
@pytest.mark.parametrize("is_relative", [False, True])
def test_a_grant_of_a_parent_directory_hides_data_and_credentials(machine, grant, is_relative):
    home = str(machine.home)
    code = f"""
os.chdir({"." if is_relative else home!r})
print(os.listdir("state/data"), os.listdir(".config/blixard"),
      [open(name).read() for name in ("settings.toml", "notes")])
for change in (lambda: open("state/data/new", "w"), lambda: os.rename("state", "moved")):
    try:
        print(change())
    except OSError:
        pass
"""
    output = machine.run(code, here=home if is_relative else None, **{grant: (home,)})
    assert output == "[] [] ['', 'visible']\n"


def test_a_grant_that_names_a_hidden_path_or_a_part_of_it_applies(machine):
    home, data_dir = str(machine.home), str(machine.data_dir)
    code = f"print(*os.listdir({data_dir!r}))"
    assert "blixard.db" in machine.run(code, read=(home, data_dir)).split()
    assert machine.run(code, read=(home, f"{data_dir}/owner.lock")) == "owner.lock\n"


OPEN_IN_GRANT = """(module
  (import "wasi_snapshot_preview1" "path_open" (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (data (i32.const 8) "%s")
  (func (export "open") (result i32)
    (call $open (i32.const 5) (i32.const 0) (i32.const 8) (i32.const 8) (i32.const 0) (i64.const 2) (i64.const 0)
      (i32.const 0) (i32.const 0))))"""
"""Returns WASI's errno for a path of eight characters in the first granted directory."""


async def test_a_wasm_job_cannot_see_the_data_directory(tmp_path):
    home = tmp_path / "home"
    for name in ("data", "docs"):
        (home / name).mkdir(parents=True)
        (home / name / "key").touch()
    rig = WasmRig(tmp_path, wasm_cache=tmp_path / "cache", private_paths=(str(home / "data"),))
    options = {"isolation": Isolation.STANDARD, "grants": Grants(read=(str(home),))}
    await rig.backend.start()
    try:
        outcomes = [await rig.call(OPEN_IN_GRANT % path, "open", **options) for path in ("docs/key", "data/key")]
    finally:
        await rig.backend.stop()
    assert [bytes(outcome.result) for outcome in outcomes] == [b"0", b"44"], "success, and ENOENT"


def test_an_ordinary_users_server_trusts_root_but_not_the_jobs_of_root(machine):
    uid = UID if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory() as name:
        os.chown(name, uid or -1, -1)
        with running(Path(name), uid=uid) as server:
            with Client(lambda: open_client(server=server.url)) as client:
                assert not client.secrets.list()
            assert_refused(machine.run(f"request(connect({address_of(server)}))", hosts=(host_of(server),)))


def test_everything_holds_for_an_ordinary_user():
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", "-k", "not ordinary"]
    tests = words_for_user("-m", "pytest", *options, __file__)
    done = subprocess.run(tests, cwd=CHECKOUT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-6000:]
