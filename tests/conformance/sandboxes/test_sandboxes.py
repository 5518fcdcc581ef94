"""What a persistent sandbox does wherever it runs."""

import hashlib
import signal
import stat
from concurrent.futures import ThreadPoolExecutor

import pytest

from blixard import EventFilter, LimitRule, Sandbox, errors
from blixard.domain.rules.limits import MIB
from blixard.protocol.boxes import StartProgramRequest, TerminalSize
from tests.seeds import seeded
from tests.waiting import PATIENCE, until

pytestmark = pytest.mark.timeout(300)
SERVER = """
import hashlib, socket
server = socket.create_server(("127.0.0.1", 8000))
print("ready", flush=True)
connection = server.accept()[0]
connection.sendall(hashlib.sha256(connection.makefile("rb").read()).digest() * 65536)
"""


def test_commands(create):
    box = create(env={"MODE": "fast"})
    done = box.commands.run("cat; echo $MODE >&2; exit 3", stdin="hello")
    assert (done.exit_code, done.stdout, done.stderr) == (3, "hello", "fast\n")
    program = box.commands.run("read word; echo $word; exec sleep 1000", background=True, interactive=True)
    program.write("later\n")
    assert program.read(wait=PATIENCE) == "later\n"
    assert box.info().programs == 1
    program.kill()
    assert program.wait().exit_code == 128 + signal.SIGKILL


def test_terminal(create, client):
    box = create()
    request = StartProgramRequest(id="shell", argv=("sh", "-c", "read _; stty size"), terminal=TerminalSize())
    client.sandboxes.start(box.id, request)
    client.sandboxes.resize(box.id, "shell", TerminalSize(rows=33, columns=99))
    client.sandboxes.give(box.id, "shell", b"\n")
    until(lambda: "33 99" in client.sandboxes.output(box.id, "shell").text)


def test_cells(create, move, isolation):
    box = create()
    box.run_code("x = 6")
    assert box.run_code("x * 7").text == "42"
    move(box)
    result = box.run_code("x")
    assert (bool(result.fresh), result.error is None) == (isolation == "standard", isolation == "maximum")


@pytest.mark.release
def test_memory_is_discarded_after_a_pause(create, move):
    box = create()
    box.run_code("x = 6")
    box.pause()
    box.pause(keep_memory=False)
    move(box)
    assert box.run_code("x").fresh


def test_files_survive_pauses(create, move, tmp_path):
    large = seeded().randbytes(5 * MIB)
    (tmp_path / "input").write_bytes(large[: 2 * MIB])
    box = create(files={"gone": "x"}, input={"input": tmp_path / "input"})
    box.files.write("deep/large", large)
    box.commands.run("echo home > ~/note; ln -s deep/large link; echo tmp > /tmp/note", check=True)
    move(box)
    box.commands.run("rm gone; echo again >> ~/note; touch deep/new", check=True)
    move(box)
    assert box.commands.run("ls; cat ~/note /tmp/note").stdout.split() == [
        "deep",
        "input",
        "link",
        "home",
        "again",
        "tmp",
    ]
    assert (box.files.read_bytes("link"), box.files.read_bytes("input")) == (large, large[: 2 * MIB])


def test_a_pause_reports_what_it_drops_of_tmp(create, move, isolation):
    box = create()
    box.commands.run("echo kept > /tmp/small; truncate -s 300M /tmp/large", check=True)
    box.pause()
    assert ("1 entry of /tmp ('/tmp/large')" in box.info().reason) == (isolation == "standard")
    move(box)
    first, second = (box.commands.run("cat /tmp/small") for _ in range(2))
    assert (first.stdout, "'/tmp/large'" in first.stderr, second.stderr) == ("kept\n", isolation == "standard", "")


def describe_tree(root):
    def describe(path):
        content = str(path.readlink()) if path.is_symlink() else path.is_file() and path.read_bytes()
        return stat.filemode(path.lstat().st_mode), content

    return {str(path.relative_to(root)): describe(path) for path in (root, *root.rglob("*"))}


def test_copies_keep_modes_and_inner_links(create, tmp_path, caplog):
    source = tmp_path / "app"
    for name, mode in (("bin/run", 0o755), ("key", 0o600), ("frozen/data", 0o444), ("large", 0o750)):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_bytes(bytes(2 * MIB) if name == "large" else b"#!/bin/sh\necho ran\n")
        (source / name).chmod(mode)
    (source / "empty").mkdir(0o700)
    (source / "sticky\N{REPLACEMENT CHARACTER}").mkdir()
    (source / "sticky\N{REPLACEMENT CHARACTER}").chmod(0o1777)
    for name, text in (("run", "bin/run"), ("tools", "bin"), ("frozen/up", "../key"), ("broken", "missing")):
        (source / name).symlink_to(text)
    (source / "frozen").chmod(0o555)
    box = create(input={"given": source})
    for _ in range(2):
        box.files.upload(source)
        box.commands.run("ln -sf /etc/passwd app/outer", check=True)
        box.files.download("app", tmp_path / "copy")
        assert describe_tree(tmp_path / "copy") == describe_tree(source)
        (source / "run").unlink()
        (source / "run").write_text("a file that replaces a link")
    assert "leave the directory: 'outer'" in caplog.text
    box.commands.run("ln -s app/frozen near; ln -s /work/near far; ln -s loop loop; ln -s no/x broken", check=True)
    box.files.download("far/", tmp_path / "linked")
    assert describe_tree(tmp_path / "linked") == {key: describe_tree(source / "frozen")[key] for key in (".", "data")}
    for name in ("loop", "broken"):
        with pytest.raises(errors.InvalidRequest, match=name):
            box.files.download(name, tmp_path / name)
    box.files.upload(source / "bin/run", "single")
    assert box.commands.run("./single; app/tools/run; given/bin/run; ls given/empty", check=True).stdout == "ran\n" * 3
    box.files.download("single", tmp_path)
    assert (tmp_path / "single").stat().st_mode & 0o777 == 0o755


def test_port(create, client):
    box, data, received = create(), seeded().randbytes(2 * MIB), bytearray()
    unsent = [b"", data]

    class Stream:
        async def read(self):
            return unsent.pop()

        async def write(self, data):
            received.extend(data)

    assert box.commands.run(["python3", "-c", SERVER], background=True).read(wait=PATIENCE).startswith("ready")
    client.sandboxes.connect_port(Stream(), box.id, 8000)
    assert received == hashlib.sha256(data).digest() * 65536
    unsent.append(b"")
    with pytest.raises(errors.NotFound, match="no program is listening"):
        client.sandboxes.connect_port(Stream(), box.id, 8001)


def test_fork_and_snapshot(create, move):
    box = create(files={"file": "one"})
    fork = box.fork("copy")
    box.snapshot("prepared")
    box.files.write("file", "two")
    box.kill()
    move(fork)
    assert fork.files.read("file") == create(image="prepared").files.read("file") == "one"


def test_secrets(create, client, move):
    client.secrets.set("KEY", "sesame")
    box = create(secrets=["KEY"])
    assert box.commands.run("echo $KEY | tee file").stdout == "***\n"
    client.sandboxes.extend(box.id, secrets=())
    move(box)
    assert box.commands.run('echo "[$KEY]"; wc -c < file').stdout.split() == ["[]", "7"]
    with pytest.raises(errors.InvalidRequest, match="with secrets"):
        box.fork()


def test_life_cycle(create, client):
    box = create("report", tags=["mine"])
    with pytest.raises(errors.Conflict, match="already exists"):
        create("report")
    with pytest.raises(errors.InvalidRequest, match="secret 'OTHER' not found"):
        create("failed", secrets=["OTHER"])
    assert [(view.name, view.state) for view in Sandbox.list(client=client)] == [("report", "running")]
    box.pause()
    assert box.extend(keep=3600).reason.startswith("paused: on request")
    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(lambda _: box.resume().state, range(4))) == {"running"}
    box.kill()
    with pytest.raises(errors.SandboxEnded, match="on request"):
        box.commands.run("true")
    assert create("report").id == Sandbox.connect("report", client=client).id

    def events():
        return [event.type for event in client.stream_events(after=0, follow=False, where=EventFilter(job=box.id))]

    until(lambda: "ended" in events())
    assert events() == ["created", "paused", "resumed", "ended"]


def test_limit(create, client):
    client.limits.set("tenants", LimitRule(concurrency=1))
    first = create(limits=["tenants"])
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(create, "second", limits=["tenants"])
        until(lambda: len(Sandbox.list(client=client)) == 2 and "allows 1" in client.sandboxes.get("second").reason)
        first.pause()
        assert second.result().commands.run("echo on").stdout == "on\n"


@pytest.mark.release
@pytest.mark.parametrize("queue", ["default", "agents"])
def test_cancel(create, client, queue):
    box = create(queue=queue, files={"file": "kept"})
    assert not any(worker.leased for worker in client.workers())
    client.cancel(box.id)
    until(lambda: box.info().state == "paused")
    assert "job was cancelled" in box.info().reason
    assert box.files.read("file") == "kept"
