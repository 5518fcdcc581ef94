"""Calls of the blocking client that run in the thread that makes them."""

from __future__ import annotations

import asyncio
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import apsw
import msgspec
import pytest

from blixard.client.async_client import AsyncClient
from blixard.client.blocking import Client, _Portal
from blixard.client.calls import Eager
from blixard.client.http import HttpClient
from blixard.client.links.direct import DirectCalls
from blixard.client.links.http_link import HttpLink, ServerAddress
from blixard.client.links.job_link import JobLink
from blixard.config.settings import Settings, StorageSettings
from blixard.core.storage.sqlite.commits import Committer, Operation, OperationResult
from blixard.domain.payload import CommandPayload
from blixard.domain.spec import JobSpec
from blixard.embedded.client import EmbeddedClient
from blixard.errors import BlixardError, InvalidRequest
from blixard.protocol.jobs import SubmitReply
from blixard.protocol.transport.plain_http import DirectConnection
from tests.counterpart import counterpart

SPEC = JobSpec(name="greet", payload=CommandPayload(argv=("true",)))
BODY = msgspec.json.encode(SubmitReply(ids=["job_1"], created=1))
CREATED = b"HTTP/1.1 201 Created\r\nBlixard-Protocol: 1\r\nContent-Length: %d\r\n\r\n%s" % (len(BODY), BODY)
STORED = b"HTTP/1.1 200 OK\r\nBlixard-Protocol: 1\r\nContent-Length: %d\r\n\r\n%s" % (len(BODY), BODY)


async def name_thread(client: AsyncClient) -> str:
    del client
    return threading.current_thread().name


@pytest.fixture(autouse=True)
def _no_handlers() -> Iterator[None]:
    """Take away that of pytest-timeout: a program with handlers of its own leaves its calls to the client's thread."""
    before = signal.signal(signal.SIGALRM, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGALRM, before)


@pytest.fixture
def client() -> Iterator[Client]:
    """Open, and of a server that is not asked."""
    with Client(lambda: HttpClient(ServerAddress(url="http://127.0.0.1:9"))) as opened:
        yield opened


def test_submissions_one_by_one_are_one_connection_and_no_change_of_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    with counterpart(*[STORED] * 5) as (server, url), Client(lambda: HttpClient(ServerAddress(url=url))) as client:
        with monkeypatch.context() as patch:
            patch.setattr(_Portal, "call", None)  # the way to the client's own thread
            assert [client.submit(SPEC) for _ in range(5)] == ["job_1"] * 5
        client.close()
    assert (server.connections, len(server.requests)) == (1, 5)


def test_a_usual_submission_is_two_system_calls_and_no_task(monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        counterpart(STORED, *[CREATED] * 3) as (server, url),
        Client(lambda: HttpClient(ServerAddress(url=url))) as client,
    ):
        client.submit(SPEC)  # connects
        with monkeypatch.context() as patch:
            patch.setattr(asyncio.BaseEventLoop, "create_task", None)
            assert [client.submit(SPEC) for _ in range(3)] == ["job_1"] * 3  # the server's word, as for a unique key
        client.close()
    assert (server.connections, len(server.requests)) == (1, 4)


def test_a_late_answer_is_awaited_and_the_request_not_repeated() -> None:
    with (
        counterpart(STORED, CREATED, CREATED) as (server, url),
        Client(lambda: HttpClient(ServerAddress(url=url))) as client,
    ):
        client.submit(SPEC)
        server.may_answer.clear()
        threading.Timer(0.2, server.may_answer.set).start()  # longer than the thread blocks
        assert client.submit(SPEC) == "job_1"
        assert client.submit(SPEC) == "job_1"
        client.close()
    assert (server.connections, len(server.requests)) == (1, 3)


def test_a_refusal_is_raised_and_the_request_not_repeated() -> None:
    problem = b'{"type":"about:blank","title":"Conflict","status":409,"detail":"taken","code":"id_taken","id":"job_1"}'
    refused = b"HTTP/1.1 409 Conflict\r\nBlixard-Protocol: 1\r\nContent-Length: %d\r\n\r\n%s" % (len(problem), problem)
    with (
        counterpart(STORED, refused, CREATED) as (server, url),
        Client(lambda: HttpClient(ServerAddress(url=url))) as client,
    ):
        client.submit(SPEC)
        with pytest.raises(BlixardError):
            client.submit(SPEC)
        assert client.submit(SPEC) == "job_1"
        client.close()
    assert (server.connections, len(server.requests)) == (1, 3)


def test_a_submission_without_an_answer_is_repeated_with_the_same_id() -> None:
    with (
        counterpart(STORED, None, CREATED) as (server, url),
        Client(lambda: HttpClient(ServerAddress(url=url))) as client,
    ):
        client.submit(SPEC)
        assert client.submit(SPEC) == "job_1"
        client.close()
    assert server.connections == 2
    assert server.requests[1] == server.requests[2]


def test_a_busy_server_is_asked_again():
    problem = b'{"type":"about:blank","title":"Busy","status":503,"detail":"busy","code":"store_unavailable"}'
    head = b"HTTP/1.1 503 Busy\r\nBlixard-Protocol: 1\r\nRetry-After: 1\r\nContent-Length: %d\r\n\r\n" % len(problem)
    with (
        counterpart(head + problem, CREATED) as (server, url),
        Client(lambda: HttpClient(ServerAddress(url=url))) as client,
    ):
        assert client.submit(SPEC) == "job_1"
    assert server.requests[0] == server.requests[1]


def test_an_upload_may_start_without_a_loop(tmp_path):
    (tmp_path / "file").write_bytes(b"content")
    present = b"HTTP/1.1 204 No Content\r\nBlixard-Protocol: 1\r\n\r\n"
    with counterpart(present) as (server, url), Client(lambda: HttpClient(ServerAddress(url=url))) as client:
        digest = client.ask(Eager(lambda client: client.put_blob(tmp_path / "file")))
    assert digest.encode() in server.requests[0]


def test_ctrl_c_before_the_response_discards_the_connection(monkeypatch):
    with (
        counterpart(None, CREATED) as (server, url),
        Client(lambda: HttpClient(ServerAddress(url=url))) as client,
    ):
        with monkeypatch.context() as patch:
            patch.setattr(DirectConnection, "receive", _interrupt)
            with pytest.raises(KeyboardInterrupt):
                client.submit(SPEC)
        assert client.submit(SPEC) == "job_1"
    assert server.connections == 2


def test_submissions_to_a_directory_are_a_commit_each(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commits: list[Operation] = []
    commit = Committer.commit_batch

    def count(committer: Committer, first: Operation) -> tuple[list[OperationResult], bool]:
        commits.append(first)
        return commit(committer, first)

    settings = Settings(storage=StorageSettings(data_dir=tmp_path / "data"))
    with Client(lambda: EmbeddedClient(settings)) as client:
        ids = [client.submit(SPEC)]  # which stores the spec, too
        with monkeypatch.context() as patch:
            patch.setattr(Committer, "commit_batch", count)
            ids += [client.submit(SPEC) for _ in range(5)]
        assert [each.name for each in commits] == ["add_job"] * 5
        assert sorted(job.id for job in client.jobs().jobs) == ids


def test_only_one_thread_at_a_time_runs_its_call_itself(client: Client) -> None:
    runs, go_on = threading.Event(), threading.Event()

    async def hold(_: AsyncClient) -> str:
        runs.set()
        assert go_on.wait(60)
        return threading.current_thread().name

    with ThreadPoolExecutor(1, "mine") as pool:
        held = pool.submit(client.ask, hold)
        assert runs.wait(60)
        assert client.ask(name_thread) == "blixard client"
        go_on.set()
        assert held.result(60).startswith("mine")
    assert client.ask(name_thread) == threading.current_thread().name


async def test_a_thread_with_an_event_loop_leaves_the_call_to_the_client(client: Client) -> None:
    assert client.ask(name_thread) == "blixard client"


def test_a_signal_handler_may_use_the_client_and_raise_what_it_likes(tmp_path: Path) -> None:
    settings = Settings(storage=StorageSettings(data_dir=tmp_path / "data"))
    with Client(lambda: EmbeddedClient(settings)) as client:

        def submit_and_raise(*_: object) -> None:
            client.submit(SPEC)
            raise TimeoutError("of the program")

        commit = Committer._apply_all

        def interrupted(committer: Committer, first: Operation) -> tuple[list[OperationResult], BlixardError | None]:
            if threading.current_thread() is threading.main_thread():
                signal.raise_signal(signal.SIGUSR1)
            return commit(committer, first)

        client.submit(SPEC)
        before = signal.signal(signal.SIGUSR1, submit_and_raise)
        try:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(Committer, "_apply_all", interrupted)
                client.submit(SPEC)  # not in this thread, so nothing interrupts it
                assert client.ask(name_thread) == "blixard client"
                with pytest.raises(TimeoutError, match="of the program"):
                    signal.raise_signal(signal.SIGUSR1)
        finally:
            signal.signal(signal.SIGUSR1, before)


def test_ctrl_c_ends_the_wait_for_a_store_that_another_process_holds(tmp_path: Path) -> None:
    settings = Settings(storage=StorageSettings(data_dir=tmp_path / "data"))
    with Client(lambda: EmbeddedClient(settings)) as client:
        client.submit(SPEC)
        client.submit(SPEC)
        other = apsw.Connection(str(tmp_path / "data" / "blixard.db"))
        other.execute("BEGIN IMMEDIATE")
        interrupt = threading.Timer(0.3, signal.pthread_kill, (threading.main_thread().ident, signal.SIGINT))
        interrupt.start()
        began = time.monotonic()
        with pytest.raises(KeyboardInterrupt):
            client.submit(SPEC)
        assert time.monotonic() - began < 5
        assert len(client.jobs().jobs) == 2  # The client's thread has now seen the interrupt.
        other.execute("ROLLBACK")
        other.close()
        client.submit(SPEC)
        assert len(client.jobs().jobs) == 3


def test_an_interrupted_call_leaves_nothing_behind(client: Client) -> None:
    ended = []

    async def interrupt(_: AsyncClient) -> None:
        asyncio.get_running_loop().call_soon(_interrupt)
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(True)

    with pytest.raises(KeyboardInterrupt):
        client.ask(interrupt)
    assert ended == [True]
    assert client.ask(name_thread) == threading.current_thread().name


def test_after_an_interrupted_call_the_client_closes_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    kinds: list[object] = []

    async def leave(_: HttpClient, *exc: object) -> None:
        kinds.append(exc[0])

    async def interrupt(_: AsyncClient) -> None:
        raise KeyboardInterrupt

    client = Client(lambda: HttpClient(ServerAddress(url="http://127.0.0.1:9")))
    client.call(name_thread)  # opens it
    with pytest.raises(KeyboardInterrupt):
        client.ask(interrupt)
    monkeypatch.setattr(HttpClient, "__aexit__", leave)
    client.close()
    assert kinds == [KeyboardInterrupt]


def test_closing_the_client_ends_a_wait_for_a_result() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor(1) as pool:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with Client(lambda: HttpClient(ServerAddress(url=url))) as client:
            waiting = pool.submit(client.result, "job_1")
            with silent.accept()[0] as connection:
                assert connection.recv(65536)
                client.close()
                with pytest.raises(InvalidRequest, match="closed during this call"):
                    waiting.result(60)


def test_a_second_ctrl_c_leaves_the_client_usable(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def interrupt(_: AsyncClient) -> None:
        asyncio.get_running_loop().call_soon(_interrupt)
        await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "wait", _interrupt)  # while the first one is cleaned up after
        with pytest.raises(KeyboardInterrupt):
            client.ask(interrupt)
    assert client.ask(name_thread) == threading.current_thread().name


def test_a_client_without_direct_calls_starts_no_thread_to_close():
    """A thread that outlived a workflow's client would make the worker replace the executor after every attempt."""
    with Client(lambda: AsyncClient(JobLink(ask=None))) as client:
        loop = client._portal._loop
        pool = ThreadPoolExecutor()
        pool.shutdown()  # Any further work raises RuntimeError.
        loop.set_default_executor(pool)
    assert loop.is_closed()


def test_a_client_that_is_closed_just_before_a_call_begins_ends_it(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = DirectCalls(lambda: HttpLink(ServerAddress(url="http://127.0.0.1:9")))
    begin = calls._open

    def end_meanwhile() -> asyncio.AbstractEventLoop:
        loop = begin()
        asyncio.run(calls.close())
        return loop

    async def wait(_: AsyncClient) -> None:
        await asyncio.wait_for(asyncio.Event().wait(), 5)

    monkeypatch.setattr(calls, "_open", end_meanwhile)
    assert calls.acquire()
    with pytest.raises(InvalidRequest, match="closed during this call"):
        calls.run(wait)


LEFT_OPEN = """
import sys, threading
from blixard.client.blocking import Client
from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.domain.payload import CommandPayload
from blixard.domain.spec import JobSpec

client = Client(lambda: HttpClient(ServerAddress(url=sys.argv[1]))).__enter__()
client.submit(JobSpec(name="greet", payload=CommandPayload(argv=("true",))))
threading.Thread.start = None  # Python 3.12.1 starts no threads at exit.
"""


def test_an_open_client_closes_at_exit():
    with counterpart(STORED) as (_, url):
        command = [sys.executable, "-W", "error", "-c", LEFT_OPEN, url]
        done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.integration
def test_signal_handlers_that_use_the_client_never_hold_up_the_call_that_they_interrupt() -> None:
    # Other threads of a test could take the signal: a program of its own.
    done = subprocess.run(
        [sys.executable, "-c", INTERRUPTED_CALLS], check=False, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr


INTERRUPTED_CALLS = """
import signal, sys
from blixard.client.blocking import Client
from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress

async def nothing(_): pass

client = Client(lambda: HttpClient(ServerAddress(url="http://127.0.0.1:9")))
client.call(nothing)
handled = 0

def use(*_):
    global handled
    handled += 1
    client.call(nothing)
    signal.setitimer(signal.ITIMER_REAL, 0.0002 + handled % 7 * 0.0001)

signal.signal(signal.SIGALRM, use)
signal.setitimer(signal.ITIMER_REAL, 0.0002)
while handled < 1000:
    client.call(nothing)
signal.setitimer(signal.ITIMER_REAL, 0)
client.close()
"""


def _interrupt(*_: object) -> None:
    raise KeyboardInterrupt
