"""Sandboxes to work in, from outside: the same with a server and without."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import psutil
import pytest

import blixard
from blixard import Client, Sandbox, errors, open_client
from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.domain.grants import Grants
from blixard.domain.identifiers.ids import new_id
from blixard.domain.rules.limits import MIB
from blixard.execution.backends.sandbox.cgroups import find_hierarchies
from blixard.protocol.boxes import CreateSandboxRequest, SandboxState, SandboxView, StartProgramRequest
from blixard.protocol.cells import RunCellRequest
from blixard.protocol.tokens import CreateTokenRequest, Scope
from blixard.system.locks import is_free
from tests.integration.ordinary_user import CHECKOUT
from tests.integration.sandbox_rig import hosts, left_in, named
from tests.integration.serve_rig import running
from tests.integration.terminal_rig import PROGRAM, Terminal
from tests.support import own_user
from tests.support.host import UID
from tests.support.sandboxes import moments
from tests.waiting import until


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture
def box(client: Client) -> Iterator[Sandbox]:
    with Sandbox.create(client=client, files={"data/a.csv": "1,2\n"}) as made:
        yield made


def test_a_command_has_output_input_an_exit_code_and_a_place(box: Sandbox) -> None:
    done = box.commands.run("cat; pwd; echo $MODE >&2; exit 3", stdin="hello\n", env={"MODE": "fast"}, cwd="data")
    assert (done.exit_code, done.stdout, done.stderr, done.problem) == (3, "hello\n/work/data\n", "fast\n", None)
    with pytest.raises(errors.CommandFailed, match=r"exit code 3\nbad") as caught:
        box.commands.run("echo bad >&2; exit 3", check=True)
    assert caught.value.exit_code == 3


def test_a_command_has_its_three_streams_and_no_other_descriptor(box: Sandbox) -> None:
    assert box.commands.run(["ls", "/proc/self/fd"]).stdout.split() == [
        "0",
        "1",
        "2",
        "3",
    ]  # the last one is that of ls
    assert box.commands.run("kill -9 $$").exit_code == 128 + signal.SIGKILL
    box.commands.run("printf '#!/bin/sh\\necho mine' > own; chmod +x own", check=True)
    assert box.commands.run(["own"], env={"PATH": "/work"}, cwd="data").stdout == "mine\n"


def test_output_comes_in_its_order_and_as_it_is_written(box: Sandbox) -> None:
    shown: list[str] = []
    box.commands.run([sys.executable, "-c", "for n in range(3): print(n, flush=True)"], on_output=shown.append)
    assert "".join(shown) == "0\n1\n2\n"


def test_a_character_that_is_cut_by_the_end_of_a_piece_is_shown_whole(box: Sandbox) -> None:
    shown: list[str] = []
    text = "a" + "\u20ac" * 100_000
    writes = "import sys; sys.stdout.buffer.write(('a' + '\\u20ac' * 100_000).encode())"
    done = box.commands.run([sys.executable, "-c", writes], on_output=shown.append)
    assert (done.stdout, "".join(shown)) == (text, text)
    program = box.commands.run("printf '\\342'; read word; printf '\\202\\254'", background=True, interactive=True)
    assert program.read(30.0) == ""
    program.write("\n")
    assert program.read(30.0) == "\u20ac"


def test_the_directories_that_agent_frameworks_write_to_are_there_and_kept(box: Sandbox) -> None:
    places = {"/home/user": "/home/job", "/workspace": "/work", "/mnt/data": "/work"}
    for number, place in enumerate(places):
        box.commands.run(f"cd {place} && pwd > {number}", check=True)
    box.pause()
    for number, (place, own) in enumerate(places.items()):
        assert box.files.read(f"{own}/{number}") == box.files.read(f"{place}/{number}") == f"{place}\n"


def test_a_granted_directory_keeps_its_place_where_frameworks_write(client: Client, tmp_path: Path) -> None:
    (tmp_path / "mine").write_text("x")
    grants = Grants(read=(str(tmp_path),), places={str(tmp_path): "/workspace/mine"})
    with Sandbox.create(client=client) as plain:
        assert plain.commands.run("ls /workspace").stdout == ""
    made = client.sandboxes.create(CreateSandboxRequest(id=new_id("box"), grants=grants))
    box = Sandbox.connect(made.id, client=client)
    assert box.commands.run("ls /workspace/mine").stdout == "mine\n"
    assert box.commands.run("touch /workspace/new").exit_code != 0
    box.kill()


def test_a_missing_mount_point_inside_another_mount_is_rejected(client: Client, tmp_path: Path) -> None:
    grants = Grants(read=(str(tmp_path),), places={str(tmp_path): "/home/job/data"})
    with pytest.raises(errors.InvalidRequest, match="at /home/job/data: no such path in the mount at /home/job"):
        client.sandboxes.create(CreateSandboxRequest(id=new_id("box"), grants=grants))


@pytest.mark.parametrize("place", [".", "/work", "/home", "/home/job", "/"])
def test_a_place_of_the_sandbox_itself_is_not_removed_nor_what_is_in_it(box: Sandbox, place: str) -> None:
    for kept in ("data/kept", "/home/job/kept"):
        box.files.write(kept, "")
    with pytest.raises(errors.InvalidRequest, match="remove its contents"):
        box.files.remove(place)
    assert box.commands.run("ls data/kept ~/kept").exit_code == 0


def test_a_file_is_copied_into_a_directory_of_this_machine_as_cp_does(box: Sandbox, tmp_path: Path) -> None:
    box.files.write("data/new.txt", "new")
    box.files.download("data/new.txt", tmp_path)
    assert (tmp_path / "new.txt").read_text() == "new"
    with pytest.raises(errors.InvalidRequest, match="cannot be written"):
        box.files.download("data/new.txt", tmp_path / "new.txt/below")
    with pytest.raises(errors.InvalidRequest, match="cannot be read"):
        box.files.upload("/proc/self/mem")


def test_what_no_program_can_have_is_refused(client: Client, box: Sandbox) -> None:
    program = box.commands.run("sleep 1000", background=True)
    with pytest.raises(errors.InvalidRequest, match="signal"):
        program.kill(99)
    for seconds in (0, -1):
        with pytest.raises(errors.InvalidRequest, match="timeout"):
            box.commands.run("true", timeout=seconds)
        with pytest.raises(errors.InvalidRequest, match="timeout"):
            box.run_code("1", timeout=seconds)
    for wrong in ("a b", "x" * 300):
        with pytest.raises(errors.InvalidRequest, match="id"):
            client.sandboxes.start(box.id, StartProgramRequest(id=wrong, argv=("true",)))
        with pytest.raises(errors.InvalidRequest, match="id"):
            client.sandboxes.run_cell(box.id, RunCellRequest(id=wrong, code="1"))
    assert [found.id for found in box.commands.list()] == [program.id]


def test_output_that_is_too_much_fails_the_call_and_the_sandbox_lives(box: Sandbox) -> None:
    assert len(box.commands.run(f"head -c {10 * MIB} /dev/zero").stdout) == 10 * MIB
    flood = f"head -c {11 * MIB} /dev/zero"
    program = box.commands.run(flood, background=True)
    for call in (
        lambda: box.commands.run(f"{flood}; exit 1"),
        lambda: box.run_code(f"print('x' * {11 * MIB})"),
        program.wait,
        lambda: [program.read() for _ in range(20)],
    ):
        with pytest.raises(errors.LimitExceeded, match=r"output is incomplete: 1.* MiB"):
            call()
    assert box.commands.run("echo alive").stdout == "alive\n"


def test_a_command_that_takes_too_long_is_ended_with_its_children(box: Sandbox) -> None:
    done = box.commands.run("sleep 1000 & sleep 1000", timeout=0.2)
    assert done.problem == "it timed out after 200 ms"
    assert done.exit_code == 128 + signal.SIGTERM
    until(lambda: "sleep" not in box.commands.run("cat /proc/[0-9]*/comm").stdout, "its children end")


def test_a_command_that_eats_all_memory_is_ended_alone(client: Client) -> None:
    with Sandbox.create(client=client, memory_mb=128) as box:
        done = box.commands.run([sys.executable, "-c", "bytearray(1 << 30)"])
        assert done.exit_code != 0
        assert box.commands.run("echo alive").stdout == "alive\n"
        assert box.info().state is SandboxState.RUNNING


def test_a_full_tmp_leaves_memory_for_commands(client: Client) -> None:
    with Sandbox.create(client=client, memory_mb=128) as box:
        done = box.commands.run("echo kept > /tmp/note; head -c 200M /dev/zero > /tmp/large", check=False)
        assert "No space left on device" in done.stderr
        assert box.commands.run("cat /tmp/note").stdout == "kept\n"
        box.pause()
        assert box.commands.run("cat /tmp/note").stdout == "kept\n"


def test_a_background_command_goes_on_and_can_be_read_and_ended(box: Sandbox) -> None:
    program = box.commands.run("echo ready; exec sleep 1000", background=True)
    assert program.read(wait=60) == "ready\n"
    assert program.exit_code is None
    program.kill()
    assert program.wait().exit_code == 128 + signal.SIGKILL


def test_a_background_command_reads_what_it_is_given_later(client: Client, box: Sandbox) -> None:
    started = box.commands.run("read word; echo $word; wc -c", background=True, interactive=True, stdin="first\n")
    again = Sandbox.connect(box.id, client=client).commands
    assert [view.id for view in again.list()] == [started.id]
    program = again.connect(started.id)
    assert program.read(wait=60) == "first\n"
    program.write(b"x" * MIB)
    program.end_input()
    assert program.wait(check=True).stdout == f"first\n{MIB}\n"
    with pytest.raises(errors.Conflict, match="accepts no more input"):
        program.write("late")
    with pytest.raises(errors.Conflict, match="does not accept further input"):
        box.commands.run("sleep 1000", background=True).write("…")


def test_a_shell_has_a_terminal(client: Client, shared_dir: Path, tmp_path: Path) -> None:
    box = Sandbox.create("one", client=client)
    environment = {**os.environ, "BLIXARD_STORAGE__DATA_DIR": str(shared_dir), "TERM": "xterm"}
    terminal = Terminal(tmp_path, environment, "sandbox", "shell", "one")
    terminal.until("$ ")
    terminal.resize(33, 99)
    terminal.type("until [ \"$(stty size)\" = '33 99' ]; do :; done; echo $TERM $(tty) $((6 * 7))")
    terminal.until("xterm /dev/pts/0 42")
    until(lambda: "; a call is in progress" in box.info().reason, "the open shell counts as use")
    terminal.type("tr a-z A-Z")
    terminal.type("loud")
    terminal.until("LOUD")
    terminal.press(b"\x03")
    terminal.until("$ ", behind="^C")  # what is typed before that may be lost
    terminal.type("echo ended with $?.")
    terminal.until("ended with 130.")
    terminal.type("exit 7")
    assert terminal.close() == 7


def test_a_shell_whose_server_is_gone_gives_the_terminal_back(data_dir: Path, tmp_path: Path) -> None:
    with running(data_dir) as server:
        with Client(lambda: HttpClient(ServerAddress(url=server.url))) as client:
            Sandbox.create("one", client=client)
        environment = {**os.environ, "BLIXARD_SERVER": server.url, "BLIXARD_SERVER__PATIENCE": "1"}
        terminal = Terminal(tmp_path, environment, "sandbox", "shell", "one")
        terminal.until("$ ")
        server.signal(signal.SIGKILL)
        server.end()
    terminal.until("no response from")
    assert terminal.close() == 125


def test_files_of_any_size_and_name_go_in_and_out(box: Sandbox, tmp_path: Path) -> None:
    large = os.urandom(9 * MIB)
    box.files.write("new/place/ü \n'.bin", large)
    assert box.files.read_bytes("new/place/ü \n'.bin") == large
    assert [(entry.name, entry.kind, entry.size) for entry in box.files.list("new/place")] == [
        ("ü \n'.bin", "file", 9 * MIB)
    ]
    box.files.download("data", tmp_path / "copy")
    assert (tmp_path / "copy/a.csv").read_text() == "1,2\n"
    (tmp_path / "copy/empty").touch()
    box.files.upload(tmp_path / "copy")
    assert box.commands.run("ls copy").stdout == "a.csv\nempty\n"
    box.files.remove("copy")
    assert [entry.name for entry in box.files.list()] == ["data", "new"]


def test_directories_of_many_files_go_in_and_out_in_a_few_calls(
    box: Sandbox, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("blixard.sdk.async_sandbox.MAX_FILES_PER_REQUEST", 200)
    files = {f"{number % 7}/{number}.txt": str(number).encode() for number in range(1000)}
    files |= {"large.bin": os.urandom(5 * MIB), "3/large.bin": os.urandom(2 * MIB), "ü \n'": b""}
    for name, data in files.items():
        (tmp_path / "many" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "many" / name).write_bytes(data)
    (tmp_path / "secret").write_text("mine")
    (tmp_path / "many/link").symlink_to(tmp_path / "secret")
    box.files.upload(tmp_path / "many", "in/many", inside=tmp_path / "many")
    box.files.download("in", tmp_path / "out")
    out = tmp_path / "out/many"
    assert {str(path.relative_to(out)): path.read_bytes() for path in out.rglob("*") if path.is_file()} == files
    (tmp_path / "many/1/1.txt").write_text("new")
    box.commands.run("mkdir -p again/1/8.txt")
    with pytest.raises(errors.InvalidRequest, match=r"8\.txt is a directory"):
        box.files.upload(tmp_path / "many", "again")


def test_a_file_goes_into_a_directory_that_is_named(box: Sandbox, tmp_path: Path) -> None:
    (tmp_path / "new.csv").write_text("3,4\n")
    for place in ("data", "data/", "fresh/"):
        box.files.upload(tmp_path / "new.csv", place)
        assert box.files.read(f"{place}/new.csv") == "3,4\n"
        box.files.remove(f"{place}/new.csv")
    box.files.write("data/new.csv/within", "")
    with pytest.raises(errors.InvalidRequest, match=r"new\.csv is a directory"):
        box.files.upload(tmp_path, "data")


def test_it_sees_no_file_and_no_network_of_the_machine(box: Sandbox, tmp_path: Path) -> None:
    secret = tmp_path / "secret.txt"
    secret.write_text("mine")
    with pytest.raises(errors.InvalidRequest, match="No such file"):
        box.files.read(str(secret))
    box.commands.run(["ln", "-s", str(secret), "link"], check=True)
    with pytest.raises(errors.InvalidRequest, match="No such file"):
        box.files.read("link")
    with pytest.raises(errors.InvalidRequest, match="Read-only"):
        box.files.write("../usr/share/new", "…")
    interfaces = box.commands.run("tail -n +3 /proc/net/dev").stdout.splitlines()
    assert [line.split(":")[0].strip() for line in interfaces] == ["lo"]
    with socket.create_server(("127.0.0.1", 0)) as server:
        call = f"import socket; socket.create_connection({server.getsockname()})"
        assert "ConnectionRefusedError" in box.commands.run([sys.executable, "-c", call]).stderr
    assert "boxes.process" not in box.commands.run("cat /proc/[0-9]*/cmdline").stdout


def test_a_paused_sandbox_is_explained_and_copied(data_dir: Path, tmp_path: Path) -> None:
    with Client(lambda: open_client(data_dir=data_dir)) as client:
        Sandbox.create("report", client=client, files={"a.txt": "kept"})
    environment = {**os.environ, "BLIXARD_STORAGE__DATA_DIR": str(data_dir)}
    for words in (["why", "report"], ["sandbox", "why", "report"]):
        why = subprocess.run([PROGRAM, *words], env=environment, capture_output=True, text=True, check=True)
        assert why.stdout.startswith("report\tpaused: ")
    subprocess.run([PROGRAM, "sandbox", "copy", "report:.", tmp_path / "copy"], env=environment, check=True)
    assert (tmp_path / "copy/a.txt").read_text() == "kept"


@pytest.mark.release
def test_a_program_that_cannot_start_gives_the_exit_codes_of_a_shell(data_dir: Path) -> None:
    with Client(lambda: open_client(data_dir=data_dir)) as client:
        Sandbox.create("report", client=client, files={"a.txt": "no program"})
    command = [PROGRAM, "--data-dir", data_dir, "sandbox", "exec", "report"]
    for words, code in ((["no-such-program"], 127), (["./a.txt"], 126)):
        for options in ([], ["-i"]):
            done = subprocess.run(
                [*command, *options, "--", *words],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                check=False,
            )
            assert (done.returncode, done.stdout) == (code, "")
            assert f"error: '{words[0]}'" in done.stderr
    line = subprocess.run([*command, "--", "ls -l"], capture_output=True, text=True, check=False)
    assert (line.returncode, "hint: a quoted command line requires a shell: -- sh -c 'ls -l'" in line.stderr) == (
        127,
        True,
    )
    assert subprocess.run([*command, "--cwd", "nowhere", "--", "true"], check=False).returncode == 2


@pytest.mark.release
def test_a_person_looks_at_one_without_waking_it_and_resumes_it(data_dir: Path, tmp_path: Path) -> None:
    def say(*words: str) -> tuple[str, str]:
        command = [PROGRAM, "--data-dir", data_dir, "sandbox", *words]
        done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
        return done.stdout, done.stderr

    with Client(lambda: open_client(data_dir=data_dir)) as client:
        options = {"memory_mb": 512, "tags": ["demo"], "allow_read": [str(tmp_path)], "allow_net": ["127.0.0.1:8000"]}
        Sandbox.create("report", client=client, **options)
    with Client(lambda: open_client(data_dir=data_dir)) as client:
        assert client.sandboxes.programs("report") == []
        assert hosts(data_dir) == []  # none was started for a look
    assert "pauses again a few minutes after its last client" in say("resume", "report")[1]
    with running(data_dir) as server:
        kept = "the sandbox's files were kept, but its processes and their variables were lost when it paused\n"
        assert say("resume", "report") == (
            "report\trunning: no programs; the sandbox pauses after 10 min of inactivity\n",
            kept,
        )
        assert say("resume", "report")[1] == ""
        with Client(lambda: HttpClient(ServerAddress(url=server.url))) as client:
            box = Sandbox.connect("report", client=client)
            box.commands.run("exit 11")
            box.run_code("x = 6\nx * 7")
            box.pause()
            shown = say("show", "report")[0]
            for fact in (
                "512 MiB",
                "demo",
                f"read {tmp_path}, reach ",
                "reach 127.0.0.1:8000",
                "expires ",
                "exit code 0  x = 6\n",
            ):
                assert fact in shown
            assert "exit code 11  /bin/sh -c 'exit 11'\n" in shown
            assert "\nstate        paused: on request; " in shown
            assert msgspec.json.decode(say("show", "report", "--json")[0], type=SandboxView) == box.info()
            assert box.info().state is SandboxState.PAUSED


def test_it_sees_what_is_granted(client: Client, tmp_path: Path) -> None:
    (tmp_path / "shared").mkdir()
    (tmp_path / "shared/a.txt").write_text("yours")
    with Sandbox.create(client=client, allow_read=[f"{tmp_path}/shared:/data"]) as box:
        assert box.files.read("/data/a.txt") == "yours"
        assert box.commands.run("echo x > /data/a.txt").exit_code != 0


def test_a_paused_one_goes_on_with_its_files(client: Client) -> None:
    box = Sandbox.create("report", client=client)
    program = box.commands.run(
        "echo kept > ~/note; trap 'echo polite > last; exit' TERM; echo on; while :; do sleep 0.01; done",
        background=True,
    )
    assert program.read(wait=60) == "on\n"
    box.pause()
    assert box.info().state is SandboxState.PAUSED
    assert "on request" in box.info().reason
    assert program.wait().problem == "the sandbox stopped"
    again = Sandbox.connect("report", client=client)
    assert [again.resume().state for _ in range(2)] == [SandboxState.RUNNING] * 2
    assert again.commands.run("cat ~/note last").stdout == "kept\npolite\n"
    assert again.info().state is SandboxState.RUNNING


def test_who_may_only_read_wakes_none(data_dir: Path) -> None:
    with running(data_dir) as server:
        with Client(lambda: HttpClient(ServerAddress(url=server.url))) as client:
            box = Sandbox.create("one", client=client, files={"a.txt": "kept"})
            token = client.create_token(CreateTokenRequest(name="reader", scopes=(Scope.READ,))).secret
            with Client(lambda: HttpClient(ServerAddress(url=server.url, token=token))) as reader:
                files = Sandbox.connect("one", client=reader).files
                assert files.read("a.txt") == "kept"
                box.pause()
                for look in (files.list, lambda: files.read("a.txt")):
                    with pytest.raises(errors.Forbidden, match="paused"):
                        look()
            assert box.info().state is SandboxState.PAUSED
        server.signal(signal.SIGTERM)
        assert server.end() == 0


def test_who_may_only_read_sees_no_secrets_of_programs(data_dir: Path) -> None:
    with running(data_dir) as server, Client(lambda: HttpClient(ServerAddress(url=server.url))) as client:
        box = Sandbox.create("one", client=client, env={"KEY": "sesame"})
        program = box.commands.run("ln -s /proc/$$/environ seen; echo on; sleep 60", background=True)
        assert program.read(wait=60) == "on\n"
        token = client.create_token(CreateTokenRequest(name="reader", scopes=(Scope.READ,))).secret
        assert "KEY=sesame" in box.files.read("seen")
        with Client(lambda: HttpClient(ServerAddress(url=server.url, token=token))) as reader:
            files = Sandbox.connect("one", client=reader).files
            with pytest.raises(errors.InvalidRequest, match="can expose secrets"):
                files.read("seen")


def test_who_may_only_read_sees_no_files_once_there_was_a_secret(data_dir: Path) -> None:
    with running(data_dir) as server, Client(lambda: HttpClient(ServerAddress(url=server.url))) as client:
        client.secrets.set("KEY", "sesame")
        box = Sandbox.create("one", client=client, files={"config": "plain"})
        token = client.create_token(CreateTokenRequest(name="reader", scopes=(Scope.READ,))).secret
        with Client(lambda: HttpClient(ServerAddress(url=server.url, token=token))) as reader:
            files = Sandbox.connect("one", client=reader).files
            assert files.read("config") == "plain"
            for secrets in (("KEY",), ()):
                client.sandboxes.extend(box.id, secrets=secrets)
                box.commands.run("echo $KEY >> config", check=True)
                for look in (files.list, lambda: files.read("config")):
                    with pytest.raises(errors.Forbidden, match="has had secrets"):
                        look()
        assert "sesame" in box.files.read("config")


def test_an_idle_one_pauses_and_a_busy_one_does_not(client: Client) -> None:
    idle = Sandbox.create("idle", client=client, idle_timeout=1)
    busy = Sandbox.create("busy", client=client, idle_timeout=1)
    waiting = Sandbox.create("waiting", client=client, idle_timeout=1)
    program = waiting.commands.run("while sleep 0.1; do date; done", background=True)
    idle.commands.run("sleep 1000 > /dev/null 2>&1 &")
    busy.commands.run("while :; do :; done > /dev/null 2>&1 &")
    until(lambda: idle.info().state is SandboxState.PAUSED, "the idle sandbox pauses")
    assert "the sandbox was idle for 1 s" in idle.info().reason
    assert busy.info().state is SandboxState.RUNNING
    assert program.exit_code is None
    busy.kill()
    waiting.kill()


def test_what_only_waits_in_the_background_keeps_one_awake_as_long_as_the_settings_say(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BLIXARD_SANDBOX__MAX_AWAKE", "2s")
    with Client(lambda: open_client(data_dir=data_dir)) as client:
        box = Sandbox.create("waiting", client=client, idle_timeout=1)
        box.commands.run("sleep 1000", background=True)
        until(lambda: box.info().state is SandboxState.PAUSED, "the sandbox pauses")


def test_what_cannot_be_is_told(client: Client) -> None:
    box = Sandbox.create("one", client=client)
    with pytest.raises(errors.Conflict, match="sandbox 'one' already exists"):
        Sandbox.create("one", client=client)
    with pytest.raises(errors.InvalidRequest, match="no such directory in the sandbox: 'nowhere'"):
        box.commands.run("ls", cwd="nowhere")
    with pytest.raises(errors.InvalidRequest, match="'no-such-program'"):
        box.commands.run(["no-such-program"])
    with pytest.raises(errors.SandboxNotFound):
        Sandbox.connect("two", client=client)
    with pytest.raises(errors.InvalidRequest, match="/proc"):
        Sandbox.create("three", client=client, allow_read=["/proc"])
    box.kill()
    with pytest.raises(errors.SandboxEnded, match="on request"):
        box.commands.run("ls")
    assert [view.name for view in Sandbox.list(client=client)] == []
    Sandbox.create("one", client=client).kill()  # its name is free again


def test_a_hundred_leave_nothing(data_dir: Path) -> None:
    mounts = Path("/proc/self/mounts").read_text()
    with Client(lambda: open_client(data_dir=data_dir)) as client:

        def work(number: int) -> str:
            with Sandbox.create(client=client, files={"file": str(number)}) as box:
                return box.commands.run("sleep 1000 & cat file").stdout

        with ThreadPoolExecutor(8) as pool:
            assert list(pool.map(work, range(100))) == [str(number) for number in range(100)]
        (host,) = hosts(data_dir)
        assert named("sleep", host) == []
        until(lambda: len(host.children(recursive=True)) <= 9, "the zygote is left, and what waits for the next ones")
        left = host.children(recursive=True)
        groups = [group for place in find_hierarchies() for group in place.directory.glob(f"blixard-{host.pid}-*")]
        assert left_in(data_dir) == []
        assert Path("/proc/self/mounts").read_text() == mounts
    assert not any(process.is_running() for process in [host, *left])
    assert bool(groups) is bool(find_hierarchies())
    assert not any(group.exists() for group in groups)


def call_again(call: Callable[[], object]) -> object:
    """Do as the error says: the first call after a kill may be what notices it."""
    for _ in range(5):
        with contextlib.suppress(errors.Unavailable):
            return call()
    return call()


@pytest.mark.parametrize("victim", [pytest.param("host", marks=pytest.mark.release), "keeper"])
def test_whatever_is_killed_and_when_the_files_are_whole(data_dir: Path, victim: str) -> None:
    with Client(lambda: open_client(data_dir=data_dir)) as client, ThreadPoolExecutor(1) as pool:
        box, lock = Sandbox.create("one", client=client, files={"a.txt": "kept"}), data_dir / "boxes/host.lock"
        for work in moments(box, client).values():
            for delay in (0.0, 0.05):
                call_again(lambda: box.commands.run(["sleep", "1000"], background=True))
                (host,) = hosts(data_dir)
                (program,) = named("sleep", host)
                killed = host if victim == "host" else program.parent()
                assert killed is not None
                working = pool.submit(work)
                time.sleep(delay)  # sleep: to come at another point of the work
                with contextlib.suppress(psutil.NoSuchProcess):  # the work has ended it
                    killed.kill()
                with contextlib.suppress(errors.Unavailable):
                    working.result(60)
                until(
                    lambda gone=killed: is_free(lock) or hosts(data_dir) not in ([], [gone]), "another host may start"
                )
                assert call_again(lambda: box.files.read("a.txt")) == "kept"
        listed = {entry.name: entry.size for entry in box.files.list()}
        assert listed.pop("new.bin", 9 * MIB) == 9 * MIB
        assert listed == {"a.txt": 4}
        for view in Sandbox.list(client=client):
            Sandbox.connect(view.id, client=client).kill()
        assert left_in(data_dir) == []


AGENT = """
import sys
import tempfile
from blixard import Sandbox
named = Sandbox.create("named", files={"a.txt": "kept"})
unnamed = Sandbox.create(files={"b.txt": "gone"})
named.commands.run("sleep 1000", background=True)
print("ready", flush=True)
sys.stdin.read()
"""


def test_a_killed_program_leaves_its_named_sandbox_paused_and_nothing_else(data_dir: Path) -> None:
    environment = {**os.environ, "BLIXARD_STORAGE__DATA_DIR": str(data_dir)}
    with subprocess.Popen(
        [sys.executable, "-c", AGENT], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == b"ready\n"
        (host,) = hosts(data_dir)
        inside = host.children(recursive=True)
        program.kill()
    until(lambda: not any(process.is_running() for process in [host, *inside]), "everything of it ends")
    with Client(lambda: open_client(data_dir=data_dir)) as client:
        assert [(view.name, view.state) for view in Sandbox.list(client=client)] == [("named", SandboxState.PAUSED)]
        assert left_in(data_dir) == [str(path) for path in (data_dir / "boxes").glob("box_*/work/a.txt")]
        assert Sandbox.connect("named", client=client).files.read("a.txt") == "kept"


INTERRUPTED = """
import os, signal, threading, time
from blixard import Sandbox
signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored, where a shell without a terminal has started us

def interrupt(file):
    while not os.path.exists(file):
        time.sleep(0.01)
    os.kill(os.getpid(), signal.SIGINT)

with Sandbox.create() as box:
    place = f"{os.environ['BLIXARD_STORAGE__DATA_DIR']}/boxes/{box.id}/work"
    code = "import time; open('cell', 'w').close(); time.sleep(1000)"
    for begun, work in {
        "command": lambda: box.commands.run("touch command; exec sleep 1000"), "cell": lambda: box.run_code(code)
    }.items():
        threading.Thread(target=interrupt, args=[f"{place}/{begun}"]).start()
        try:
            work()
        except KeyboardInterrupt:
            box.commands.run("echo alive >> said", check=True)
    states = ["running"]
    while "running" in states:  # a program ends some moments after its signal
        states = [view.state.value for view in box.commands.list()]
    print(states, box.files.read("said").split())
"""


def test_ctrl_c_ends_what_was_waited_for_and_nothing_else(data_dir: Path) -> None:
    environment = {**os.environ, "BLIXARD_STORAGE__DATA_DIR": str(data_dir)}
    words = [sys.executable, "-c", INTERRUPTED]
    done = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=110, check=False)
    assert (done.stdout, done.stderr) == (f"{['ended'] * 4} {['alive'] * 2}\n", "")
    assert left_in(data_dir) == []


def test_a_killed_host_loses_programs_and_no_files(client: Client, shared_dir: Path) -> None:
    box = Sandbox.create("one", client=client, files={"a.txt": "kept"})
    box.commands.run("sleep 1000", background=True)
    (host,) = hosts(shared_dir)
    inside = host.children(recursive=True)
    host.kill()
    until(lambda: not any(process.is_running() for process in inside), "everything of it ends")
    assert "the sandbox host process was killed" in box.info().reason
    assert box.files.read("a.txt") == "kept"
    assert box.info().state is SandboxState.RUNNING


def test_blixard_and_its_libraries_may_lie_on_the_pythonpath_alone(data_dir: Path, tmp_path: Path) -> None:
    (tmp_path / "hello.py").write_text("print('hi')")
    path = os.pathsep.join(str(Path(module.__file__).parents[1]) for module in (blixard, msgspec))
    done = subprocess.run(
        [os.path.realpath(sys.executable), "-m", "blixard", "run", "--isolation", "standard", "hello.py"],
        cwd=tmp_path,
        env={"PATH": os.environ["PATH"], "PYTHONPATH": path, "BLIXARD_STORAGE__DATA_DIR": str(data_dir)},
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert (done.stdout, done.returncode) == ("hi\n", 0), done.stderr


ORDINARY = """
import sys
import tempfile
from blixard import Client, Sandbox, open_client
with Client(lambda: open_client(data_dir=sys.argv[1])) as client:
    box = Sandbox.create("one", client=client, files={"a.txt": "kept"}, memory_mb=256)
    command = "id -u; echo more >> a.txt; python -c 'bytearray(1 << 30)' 2> errors || echo too much"
    print(box.commands.run(command).stdout)
    box.pause()
    print(box.files.read("a.txt"))
    box.kill()
"""


def test_it_needs_no_root() -> None:
    with tempfile.TemporaryDirectory(prefix="blixard-boxes-", dir="/var/tmp") as name:
        words = [sys.executable, "-c", ORDINARY, name]
        if os.geteuid() == 0:
            os.chown(name, UID, UID)
            words = [sys.executable, "-m", "tests.integration.ordinary_user", str(UID), *words[1:]]
        done = subprocess.run(words, capture_output=True, cwd=CHECKOUT, text=True, timeout=110, check=False)
        assert (done.stdout.split(), done.returncode) == (["1000", "too", "much", "keptmore"], 0), done.stderr


def test_the_dashboard_lists_pauses_and_ends_them(data_dir: Path) -> None:
    with running(data_dir) as server:
        with own_user.client(base_url=f"{server.url}/ui/", follow_redirects=True) as browser:
            assert "There are no sandboxes" in browser.get("sandboxes").text
            with Client(lambda: HttpClient(ServerAddress(url=server.url))) as client:
                box = Sandbox.create("report", client=client)
                assert "the sandbox pauses after 10 min" in browser.get("sandboxes").text
                origin = {"Origin": server.url}
                paused = browser.post(f"sandboxes/{box.id}/pause", headers=origin).text
                assert "report is paused; its files are kept." in paused
                assert "On request" in paused
                assert (
                    "report and its files were deleted" in browser.post(f"sandboxes/{box.id}/stop", headers=origin).text
                )
                assert box.info().state is SandboxState.ENDED
        server.signal(signal.SIGTERM)
        assert server.end() == 0
