"""Persistent sandboxes with maximum isolation, in embedded mode."""

import concurrent.futures
import contextlib

import pytest

from blixard import Client, Image, Sandbox, errors
from blixard.client.opening import open_client
from blixard.domain.grants import Grants
from blixard.protocol.boxes import ProgramState, SandboxState, StartProgramRequest, TerminalSize
from blixard.system.locks import is_free
from tests.integration.sandbox_rig import hosts, left_in, named
from tests.support.microvm import busybox_layout, vm_settings
from tests.support.package_index import index  # noqa: F401 -- a fixture
from tests.support.sandboxes import fetch
from tests.vm.sandbox_checks import check_forks
from tests.waiting import until

pytestmark = pytest.mark.timeout(400)
COUNTER = "i=0; while [ ! -e stop ]; do i=$((i+1)); echo $i; echo $i >> count; sleep 0.5; done"
SERVER = """
import http.server as h, random, threading
x = 41
threading.Thread(target=h.HTTPServer(("127.0.0.1", 8000), h.SimpleHTTPRequestHandler).serve_forever).start()
"""


@pytest.fixture(scope="module")
def data_dir(tmp_path_factory):
    directory = tmp_path_factory.mktemp("vm-sandboxes")
    with pytest.MonkeyPatch.context() as patch:
        for name, value in (vm_settings(directory / "vm") | {"max_vms": 2}).items():
            patch.setenv(f"BLIXARD_VM__{name.upper()}", str(value))
        patch.setenv("BLIXARD_SANDBOX__DISK", "64MiB")
        patch.setenv("BLIXARD_SANDBOX__LINGER", "0")
        yield directory / "data"


@pytest.fixture(scope="module")
def client(data_dir):
    with Client(lambda: open_client(data_dir=data_dir)) as client:
        yield client
    assert left_in(data_dir) == []


@pytest.fixture
def create(client):
    with contextlib.ExitStack() as stack:

        def create(*name, **options):
            box = Sandbox.create(*name, isolation="maximum", client=client, **options)
            stack.callback(box.kill)
            return box

        yield create


def run(box, command):
    return box.commands.run(command, check=True).stdout.strip()


def evaluate(box, code):
    result = box.run_code(f"print({code})")
    assert result.error is None, result
    return result.stdout.strip()


def test_a_pause_keeps_programs_variables_and_ports(create, client, data_dir):
    box = create("kept")
    assert run(box, "id -u; echo note > /etc/note; echo shared > /workspace/file; cat file") == "0\nshared"
    assert box.run_code(SERVER).error is None
    counter = box.commands.run(COUNTER, background=True)
    request = StartProgramRequest(
        id="shell",
        argv=("sh", "-c", "read line; echo $line $(stty size)"),
        terminal=TerminalSize(rows=24, columns=80),
        wait=0,
    )
    client.sandboxes.start(box.id, request)
    box.pause()
    assert "memory" in box.info().reason
    with pytest.raises(errors.Conflict, match="paused"):
        box.commands.connect(counter.id).wait()
    (host,) = hosts(data_dir)
    assert named("qemu-system-x86_64", host) == []
    host.kill()
    until(lambda: is_free(data_dir / "boxes/host.lock"), "the host's exit")

    shell = box.commands.connect("shell")
    shell.write("typed\n")
    assert "typed 24 80" in shell.wait().stdout
    assert evaluate(box, "x + 1, open('/etc/note').read()") == "42 note"
    assert fetch(f"{box.url(8000)}file").text == "shared\n"
    box.files.write("stop", "")
    counted = counter.wait().stdout.split()
    assert counted == [str(number + 1) for number in range(len(counted))] == box.files.read("count").split()


@pytest.mark.release
def test_forks_and_snapshots_are_independent_copies(create, client):
    box = create(env={"ROLE": "first"})
    box.run_code("import os, random; x = 41")
    waiting = box.commands.run("until [ -e go ]; do sleep 0.5; done; echo done", background=True)
    with concurrent.futures.ThreadPoolExecutor() as threads:
        result = threads.submit(waiting.wait)
        try:
            fork = box.fork()
        finally:
            box.files.write("go", "")
        assert result.result().stdout == "done\n"
    with fork:
        assert evaluate(fork, "x, os.path.exists('go')") == "41 False"
        values = [evaluate(each, "random.random(), os.urandom(8).hex()").split() for each in (box, fork)]
        assert not set(values[0]) & set(values[1])
        box.snapshot("warm")
        copy = create(image="warm", env={"ROLE": "copy"})  # A third VM makes the idle one pause.
        assert box.info().state is SandboxState.PAUSED
    assert (evaluate(copy, "x, os.environ['ROLE']"), run(copy, "echo $ROLE")) == ("41 copy", "copy")
    with pytest.raises(errors.InvalidRequest, match="snapshot of a virtual machine"):
        Sandbox.create(image="warm", client=client)


@pytest.mark.parametrize("count", [1, pytest.param(20, marks=pytest.mark.release)])
def test_forks_run_only_with_new_randomness_and_the_right_time(create, count):
    check_forks(create(), count, interval=0.005)


def test_a_killed_vm_restarts_from_its_files_and_not_from_older_memory(create, data_dir):
    box = create(queue="with-a-turn")
    box.run_code("x = 1")
    box.pause()
    box.files.write("/etc/uploaded", "synced")
    program = box.commands.run("sleep 600", background=True)
    (qemu,) = named("qemu-system-x86_64", *hosts(data_dir))
    qemu.kill()
    until(lambda: box.info().state is SandboxState.PAUSED, "the pause")
    assert "virtual machine stopped" in box.info().reason
    assert program.look().program.state is ProgramState.LOST
    assert box.files.read("/etc/uploaded") == "synced"
    assert box.run_code("x").fresh


@pytest.mark.release
def test_changed_grants_discard_the_memory(create, client, tmp_path):
    (tmp_path / "granted").write_text("copied")
    box = create(allow_read=[f"{tmp_path}:/data"])
    box.run_code("x = 1")
    assert run(box, "cat /data/granted; touch made") == "copied"
    client.sandboxes.extend(box.id, grants=Grants())
    assert "grants" in box.run_code("x").fresh
    assert run(box, "ls /data; ls") == "made"
    with pytest.raises(errors.InvalidRequest, match="cannot write to the host"):
        create(allow_write=[str(tmp_path)])


@pytest.mark.release
def test_a_full_disk_and_full_memory_are_survived(create):
    box = create()
    assert box.commands.run("tail /dev/zero").exit_code == 137
    assert "No space left" in box.commands.run("cat /dev/zero > big; sync; cat /dev/zero >> big").stderr
    with pytest.raises(errors.LimitExceeded):
        box.files.write("more", bytes(1 << 20))
    box.pause()
    box.pause(keep_memory=False)
    assert "memory" not in box.info().reason
    assert run(box, "rm big; echo fits > small; cat small") == "fits"


@pytest.mark.release
def test_a_stalled_agent_costs_only_the_memory(create):
    box = create()
    box.commands.run("while [ ! -e go ]; do sleep 0.2; done; echo kept > file; kill -STOP $PPID", background=True)
    with concurrent.futures.ThreadPoolExecutor() as threads:
        box.files.write("go", "")
        until(lambda: concurrent.futures.wait([threads.submit(box.files.list)], 10).not_done, "the stall")
        box.pause()
    assert box.files.read("file") == "kept\n"


@pytest.mark.release
def test_an_altered_snapshot_keeps_only_its_disk(create, client):
    box = create(files={"file": "kept"})
    box.run_code("x = 1")
    blob = client.get_blob(box.snapshot("signed").image.files)
    copy = create(image=Image(files=client.put_blob(blob[:-3] + b'x"}')))
    assert evaluate(copy, "'x' in dir(), open('file').read()") == "False kept"


@pytest.mark.release
def test_a_snapshot_with_standard_isolation_opens(create, client):
    with Sandbox.create(files={"file": "work", "~/.profile": "home"}, client=client) as box:
        box.snapshot("standard")
    assert run(create(image="standard"), "cat file ~/.profile") == "workhome"


@pytest.mark.release
def test_a_base_needs_no_python(create, tmp_path):
    box = create(image=Image(base=busybox_layout(tmp_path), commands=["echo built > /built"]), files={"a": "b"})
    box.pause()
    with box.fork() as fork:
        assert box.info().state is SandboxState.PAUSED
        assert run(fork, "id -u; cat /built; echo $FROM; cat a").split() == ["0", "built", "base", "b"]
    with pytest.raises(errors.InvalidRequest, match="no Python"):
        box.run_code("1")


@pytest.mark.release
def test_pip_reaches_an_allowed_host_after_a_pause(create, index):  # noqa: F811 -- the fixture
    box = create(allow_net=[index.split("/")[2].partition("@")[2]])
    box.pause()
    run(box, f"pip install --index-url {index} greeting")
    assert box.run_code("import greeting").error is None
