"""What runs in a sandbox when its server is killed, and what becomes of it when another one starts on the directory, or
none does.
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from blixard import Client, Sandbox, open_client
from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.domain.rules.limits import MIB
from blixard.protocol.boxes import SandboxState
from tests.integration.sandbox_rig import hosts
from tests.integration.serve_rig import Running, running
from tests.support.processes import is_alive
from tests.support.sandboxes import moments
from tests.waiting import until

LONG, SHORT = ({"leases": {"duration": seconds}} for seconds in (60, 1))
LARGE = bytes(range(256)) * (64 * MIB // 256)


def kill(server: Running) -> None:
    server.signal(signal.SIGKILL)
    server.end()


@pytest.fixture
def first(tmp_path: Path) -> Iterator[Running]:
    with running(tmp_path, others=LONG) as server:
        yield server


def connect(server: Running) -> Client:
    return Client(lambda: HttpClient(ServerAddress(url=server.url, retry_window=60)))


def run_command(box: Sandbox) -> None:
    done = box.commands.run("echo $$ >> begun; echo one; until [ -e go ]; do sleep 0.05; done; echo two", check=True)
    assert done.stdout == "one\ntwo\n"


def run_code(box: Sandbox) -> None:
    code = (
        "import os, time\nopen('begun', 'a').write('1\\n')\nprint('one')\n"
        "while not os.path.exists('go'): time.sleep(0.05)\nprint('two')"
    )
    assert box.run_code(code).stdout == "one\ntwo\n"
    assert box.run_code("os.path.basename('a/b')").text == "'b'"


@pytest.mark.parametrize("work", [pytest.param(run_command, marks=pytest.mark.release), run_code])
def test_what_runs_goes_on_and_its_caller_hears_the_rest(
    first: Running, tmp_path: Path, work: Callable[[Sandbox], None]
) -> None:
    with connect(first) as client, ThreadPoolExecutor(1) as pool:
        box = Sandbox.create("one", client=client)
        place = tmp_path / "boxes" / box.id / "work"
        working = pool.submit(work, box)
        until((place / "begun").exists, "it has begun")
        (host,) = hosts(tmp_path)
        kill(first)
        with running(tmp_path, {"port": urlsplit(first.url).port}, others=LONG):
            box.files.write("go", "")
            working.result(100)
            assert hosts(tmp_path) == [host]
            assert len((place / "begun").read_text().split()) == 1


@pytest.mark.release
def test_an_upload_goes_on(first: Running, tmp_path: Path) -> None:
    with connect(first) as client, ThreadPoolExecutor(1) as pool:
        box = Sandbox.create("one", client=client)
        (host,) = hosts(tmp_path)
        data = AwaitedJobs(LARGE)
        writing = pool.submit(box.files.write, "large", data)
        assert data.has_begun.wait(100)
        kill(first)
        data.may_end.set()
        with running(tmp_path, {"port": urlsplit(first.url).port}, others=LONG):
            writing.result(100)
            assert box.files.read_bytes("large") == LARGE
            assert hosts(tmp_path) == [host]


class AwaitedJobs(bytes):
    """It is sent piece by piece: the second one tells that the first has arrived, and the last one waits for leave."""

    def __init__(self, _data: bytes) -> None:
        self.has_begun, self.may_end = threading.Event(), threading.Event()

    def __getitem__(self, piece: slice) -> bytes:
        if piece.start:
            self.has_begun.set()
        if piece.stop >= len(self):
            assert self.may_end.wait(100)
        return super().__getitem__(piece)


def test_a_call_under_way_is_made_again_and_done_once(first: Running, tmp_path: Path) -> None:
    with connect(first) as client, contextlib.ExitStack() as servers, ThreadPoolExecutor(1) as pool:
        server, port = first, urlsplit(first.url).port
        box = Sandbox.create("one", client=client, files={"a.txt": "kept"})
        for work in moments(box, client).values():
            working = pool.submit(work)
            time.sleep(0.02)  # sleep: to come amid the work
            kill(server)
            server = servers.enter_context(running(tmp_path, {"port": port}, others=LONG))
            working.result(100)
            assert box.files.read("a.txt") == "kept"
        assert [(entry.name, entry.size) for entry in box.files.list()] == [("a.txt", 4), ("new.bin", 9 * MIB)]
        assert [view.name for view in Sandbox.list(client=client)] == ["one"]


def test_the_next_server_has_them_before_anybody_asks_and_pauses_them_when_it_stops(
    first: Running, tmp_path: Path
) -> None:
    with connect(first) as client:
        Sandbox.create("one", client=client).commands.run("sleep 1000", background=True)
    (host,) = hosts(tmp_path)
    kill(first)
    with running(tmp_path, others=LONG) as second:
        assert is_alive(host)
        second.signal(signal.SIGTERM)
        assert second.end() == 0
    until(lambda: not is_alive(host), "the process that runs the sandboxes to end")


def test_a_program_without_a_server_finds_them_too(first: Running, tmp_path: Path) -> None:
    with connect(first) as client:
        program = Sandbox.create("one", client=client).commands.run("echo on; sleep 1000", background=True)
    kill(first)
    with Client(lambda: open_client(data_dir=tmp_path)) as client:
        assert Sandbox.connect("one", client=client).commands.connect(program.id).read(wait=60) == "on\n"


def test_without_another_server_they_pause_and_nothing_is_left(tmp_path: Path) -> None:
    with running(tmp_path, others=SHORT) as server, connect(server) as client:
        box = Sandbox.create("one", client=client, files={"a.txt": "kept"})
        box.commands.run("sleep 1000", background=True)
        (host,) = hosts(tmp_path)
        inside = host.children(recursive=True)
        kill(server)
    until(lambda: not any(is_alive(process) for process in [host, *inside]), "everything of it ends")
    with Client(lambda: open_client(data_dir=tmp_path)) as client:
        again = Sandbox.connect("one", client=client)
        assert again.info().state is SandboxState.PAUSED
        assert "no server" in again.info().reason
        assert again.files.read("a.txt") == "kept"
