"""`blixard serve` as a process: it starts, refuses, stops, is killed and taken over."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import socket
import ssl
import stat
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import httpx
import msgspec
import psutil
import pytest

from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.client.opening import create_client
from blixard.config.settings import Settings
from blixard.domain.lease import SyncRequest
from blixard.domain.network.address import is_loopback
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import Isolation, WorkerType
from blixard.domain.rules.limits import MAX_WAIT_SECONDS
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.domain.worker import Registration, WorkerOffer
from blixard.errors import ConfigError, Conflict, ServerUnreachable, Unauthenticated, Unavailable
from blixard.execution.worker.gateways.http_gateway import HttpGateway
from blixard.execution.worker.processes.process import WorkerProcess
from blixard.execution.worker.processes.program_config import EXIT_MISUSED, build_program_config
from blixard.protocol.route import Scope
from blixard.protocol.routes import REGISTER
from blixard.protocol.tokens import CreateTokenRequest
from blixard.protocol.transport.connections import MAX_CONNECTIONS
from blixard.server.api import serve as serve_program
from blixard.server.api.http import listeners
from blixard.server.api.local_worker import LocalWorker
from blixard.server.api.server import BoundAddresses, Server
from tests.integration.serve_rig import IDLE_WORKER, command, running
from tests.release import cells
from tests.support import own_user
from tests.support.certificates import make_certificate
from tests.support.processes import is_alive
from tests.waiting import PATIENCE, until_async

SPEC = JobSpec(name="greet", payload=CommandPayload(argv=("true",)))
ROOT = Path(__file__).parents[2]


def settings_for(data_dir: Path, **server: object) -> Settings:
    return Settings.model_validate({"storage": {"data_dir": str(data_dir)}, "server": {"port": 0, **server}})


def idle_server(settings: Settings) -> Server:
    return Server(settings, worker=LocalWorker(build_program_config(settings), grace_seconds=5, command=IDLE_WORKER))


def fails(data_dir: Path, **server: object) -> str:
    """Start a server that must refuse, and return what it says."""
    ended = subprocess.run(
        command(data_dir, server), capture_output=True, text=True, timeout=PATIENCE, cwd=ROOT, check=False
    )
    assert ended.returncode == 2, ended.stderr
    assert "Traceback" not in ended.stderr
    return ended.stderr


@pytest.mark.default
async def test_a_server_answers_on_its_port_and_on_a_private_socket(tmp_path: Path) -> None:
    server = idle_server(settings_for(tmp_path))
    listening = await server.start()
    try:
        assert stat.S_IMODE(listening.socket.stat().st_mode) == 0o600
        async with HttpClient(ServerAddress(url=listening.url)) as over_tcp:
            job = await over_tcp.submit(SPEC)
        async with HttpClient(ServerAddress(socket=listening.socket)) as over_socket:
            assert (await over_socket.job(job)).id == job
            assert (await over_socket.health()).checks == {"store": "ok"}
    finally:
        await server.stop()
    assert not listening.socket.exists()


@pytest.mark.parametrize("number", cells([signal.SIGTERM, signal.SIGINT], ci=[signal.SIGTERM]))
def test_a_signal_stops_it_cleanly(tmp_path: Path, number: int) -> None:
    with running(tmp_path) as server:
        server.signal(number)

        assert server.end() == 0
        assert not server.socket.exists()


def test_a_second_server_on_the_directory_is_refused_by_name(tmp_path: Path) -> None:
    with running(tmp_path) as server:
        said = fails(tmp_path)

    assert f"pid {server.process.pid}" in said
    assert "BLIXARD_STORAGE__DATA_DIR" in said


def test_a_port_in_use_is_named_with_what_to_do(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        said = fails(tmp_path, port=port)

    assert f"port {port} on 127.0.0.1 is in use" in said
    assert "BLIXARD_SERVER__PORT" in said


def test_killed_it_leaves_a_directory_that_the_next_one_takes_over_at_once(tmp_path: Path) -> None:
    with running(tmp_path) as first:
        with own_user.client(base_url=first.url) as client:
            body = {"spec": {"name": "x", "payload": {"kind": "command", "argv": ["true"]}}, "jobs": [{"id": "kept"}]}
            assert client.post("/api/v1/jobs", json=body).status_code == 201
        first.signal(signal.SIGKILL)
        first.end()
        assert first.socket.exists()
    with running(tmp_path) as second, own_user.client(base_url=second.url) as client:
        assert client.get("/api/v1/jobs/kept").status_code == 200
        transport = httpx.HTTPTransport(uds=str(second.socket))
        with httpx.Client(transport=transport, base_url="http://blixard") as local:
            assert local.get("/api/v1/jobs/kept").status_code == 200


@pytest.mark.default
async def test_an_address_that_others_reach_needs_a_token_first(tmp_path: Path) -> None:
    exposed = settings_for(tmp_path, host="0.0.0.0")
    with pytest.raises(ConfigError, match="no token") as caught:
        await idle_server(exposed).start()
    assert "blixard token create" in (caught.value.hint or "")

    local = idle_server(settings_for(tmp_path))
    listening = await local.start()
    async with HttpClient(ServerAddress(socket=listening.socket)) as client:
        made = await client.create_token(CreateTokenRequest(name="t", scopes=(Scope.READ,)))
    await local.stop()

    server = idle_server(exposed)
    listening = await server.start()
    url = listening.url.replace("0.0.0.0", "127.0.0.1")
    try:
        async with HttpClient(ServerAddress(url=url, token=made.secret)) as client:
            assert (await client.stats()).jobs == {}
        async with HttpClient(ServerAddress(url=url)) as client:
            with pytest.raises(Unauthenticated):
                await client.stats()
    finally:
        await server.stop()


async def test_a_body_over_the_limit_of_the_settings_is_refused(tmp_path: Path) -> None:
    limit = 2 * 1024 * 1024
    server = idle_server(settings_for(tmp_path, request_limit=limit))
    listening = await server.start()
    try:
        async with own_user.async_client(base_url=listening.url) as client:
            refused = await client.post(
                "/api/v1/jobs", content=b" " * (limit + 1), headers={"content-type": "application/json"}
            )
            at_limit = await client.post(
                "/api/v1/jobs", content=b" " * limit, headers={"content-type": "application/json"}
            )
    finally:
        await server.stop()
    assert (refused.status_code, at_limit.status_code) == (413, 400)


async def test_it_speaks_https_with_the_files_given(tmp_path: Path) -> None:
    certificate, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    make_certificate(certificate, key)
    server = idle_server(settings_for(tmp_path / "data", tls_certificate=str(certificate), tls_key=str(key)))
    listening = await server.start()
    try:
        assert listening.url.startswith("https://")
        async with HttpClient(ServerAddress(url=listening.url, ca_file=certificate)) as client:
            assert (await client.health()).status == "ok"
        async with HttpClient(ServerAddress(url=listening.url)) as client:
            with pytest.raises(ServerUnreachable, match="the server's certificate is not trusted") as refused:
                await client.health()
            assert "server.ca_file" in str(refused.value.hint)
        async with contextlib.aclosing(HttpGateway(listening.url)) as gateway:
            with pytest.raises(ServerUnreachable) as refused:
                await gateway.sync(SyncRequest(session="s", number=1))
            assert "server.ca_file" in str(refused.value.hint)
        other = {"url": listening.url, "ca_file": str(certificate)}
        async with create_client(settings_for(tmp_path / "elsewhere", **other)) as client:
            assert (await client.health()).status == "ok"
        async with HttpClient(ServerAddress(socket=listening.socket)) as client:
            assert (await client.health()).status == "ok"
    finally:
        await server.stop()


def shown_by(listening: BoundAddresses) -> str:
    port = int(listening.url.rpartition(":")[2])
    return ssl.get_server_certificate(("127.0.0.1", port), timeout=PATIENCE).strip()


async def test_a_renewed_certificate_is_shown_without_a_new_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Compare temporalio/temporal#1162."""
    monkeypatch.setattr(listeners, "CERTIFICATE_SECONDS", 0.5)
    certificate, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    make_certificate(certificate, key)
    server = idle_server(settings_for(tmp_path / "data", tls_certificate=str(certificate), tls_key=str(key)))
    listening = await server.start()
    try:
        first = certificate.read_text().strip()
        assert await asyncio.to_thread(shown_by, listening) == first
        certificate.write_text("half")
        server.reload()
        assert await asyncio.to_thread(shown_by, listening) == first, "one that cannot be used is not taken"
        make_certificate(certificate, key)
        second = certificate.read_text().strip()
        async with asyncio.timeout(PATIENCE):
            while (shown := await asyncio.to_thread(shown_by, listening)) != second:
                assert shown == first
    finally:
        await server.stop()


@pytest.mark.parametrize("has_terminal", [False, True])
async def test_a_hangup_ends_the_server_of_a_terminal_and_has_a_service_read_its_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_terminal: bool
) -> None:
    monkeypatch.setattr(serve_program, "_has_terminal", lambda: has_terminal)
    ready, reloaded = asyncio.Event(), asyncio.Event()
    server = idle_server(settings_for(tmp_path))
    monkeypatch.setattr(server, "reload", reloaded.set)
    serving = asyncio.create_task(serve_program.serve(settings_for(tmp_path), lambda _: ready.set(), server=server))
    await asyncio.wait_for(ready.wait(), PATIENCE)
    os.kill(os.getpid(), signal.SIGHUP)
    if not has_terminal:
        await asyncio.wait_for(reloaded.wait(), PATIENCE)
        os.kill(os.getpid(), signal.SIGTERM)
    assert await asyncio.wait_for(serving, PATIENCE) == 0
    assert reloaded.is_set() is not has_terminal


@pytest.mark.parametrize("wrong", ["missing", "garbage", "foreign key"])
async def test_wrong_tls_files_are_named(tmp_path: Path, wrong: str) -> None:
    certificate, key, other = tmp_path / "cert.pem", tmp_path / "key.pem", tmp_path / "other.pem"
    make_certificate(certificate, key)
    if wrong == "missing":
        key.unlink()
    elif wrong == "garbage":
        key.write_text("not a key")
    else:
        make_certificate(other, key)
    server = idle_server(settings_for(tmp_path / "data", tls_certificate=str(certificate), tls_key=str(key)))
    with pytest.raises(ConfigError, match="tls_key"):
        await server.start()


async def test_a_directory_that_cannot_be_made_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="a file exists at that path") as caught:
        await idle_server(settings_for(tmp_path / "file" / "data")).start()
    assert "BLIXARD_STORAGE__DATA_DIR" in (caught.value.hint or "")


async def test_a_start_that_failed_gives_everything_back(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other, pytest.raises(ConfigError):
        await idle_server(settings_for(tmp_path, port=other.getsockname()[1])).start()
    server = idle_server(settings_for(tmp_path))
    await server.start()
    await server.stop()


async def test_stop_before_start_and_twice_and_start_after_stop(tmp_path: Path) -> None:
    never = idle_server(settings_for(tmp_path))
    await never.stop()
    await never.stop()
    with pytest.raises(Conflict):
        await never.start()

    server = idle_server(settings_for(tmp_path))
    await server.start()
    await asyncio.gather(server.stop(), server.stop())
    await server.stop()


async def test_stop_at_any_moment_of_the_start_leaves_the_directory_free(tmp_path: Path) -> None:
    interrupted = 0
    for turns in range(0, 400, 20):
        server = idle_server(settings_for(tmp_path))
        starting = asyncio.create_task(server.start())
        for _ in range(turns):
            await asyncio.sleep(0)
        interrupted += not starting.done()
        await server.stop()
        await asyncio.gather(starting, return_exceptions=True)
    assert interrupted > 3
    last = idle_server(settings_for(tmp_path))
    await last.start()
    await last.stop()


async def test_a_stopping_server_answers_parked_calls(tmp_path: Path) -> None:
    server = idle_server(settings_for(tmp_path))
    listening = await server.start()
    async with own_user.async_client(base_url=f"{listening.url}/api/v1") as client:
        body = {"spec": {"name": "x", "payload": {"kind": "command", "argv": ["true"]}}, "jobs": [{"id": "one"}]}
        assert (await client.post("/jobs", json=body)).status_code == 201
        waiting = asyncio.create_task(client.post("/jobs/wait", json={"ids": ["one"], "wait": 50}))
        await until_async(lambda: any(door.waits.parked for door in server._middlewares))

        await asyncio.wait_for(server.stop(), 30)

        answer = await waiting
        assert (answer.status_code, answer.json()) == (200, {"ended": [], "unknown": []})


async def test_a_program_that_waits_for_many_jobs_can_go_on_asking(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("blixard.client.links.http_link.POLL_SECONDS", MAX_WAIT_SECONDS)
    server = idle_server(settings_for(tmp_path))
    listening = await server.start()
    try:
        async with HttpClient(ServerAddress(url=listening.url)) as client:
            job = await client.submit(SPEC)
            waits = [asyncio.create_task(client.result(job)) for _ in range(2 * MAX_CONNECTIONS)]
            await asyncio.sleep(2)  # sleep: they have taken all connections that they get
            async with asyncio.timeout(MAX_WAIT_SECONDS - 5):  # before a long poll frees its connection
                await client.cancel(job)
                assert {result.state for result in await asyncio.gather(*waits)} == {JobState.CANCELLED}
    finally:
        await server.stop()


async def test_a_worker_that_dies_is_started_again(tmp_path: Path) -> None:
    settings = settings_for(tmp_path)
    worker = LocalWorker(build_program_config(settings), grace_seconds=5, command=IDLE_WORKER)
    server = Server(settings, worker=worker)
    await server.start()
    try:
        killed: set[int] = set()
        for _ in range(3):
            await until_async(lambda: worker.pid is not None and worker.pid not in killed)
            assert worker.pid is not None
            killed.add(worker.pid)
            os.kill(worker.pid, signal.SIGKILL)
        assert worker.starts == 3
    finally:
        await server.stop()
    assert worker.pid is None


async def test_a_worker_that_cannot_work_is_tried_again_and_readiness_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("blixard.server.api.local_worker.MIN_BACKOFF_SECONDS", 0.01)
    settings = settings_for(tmp_path)
    broken = (sys.executable, "-c", f"raise SystemExit({EXIT_MISUSED})")
    local = LocalWorker(build_program_config(settings), grace_seconds=5, command=broken)
    server = Server(settings, worker=local)
    listening = await server.start()
    try:
        await until_async(lambda: local.starts > 2)
        async with HttpClient(ServerAddress(url=listening.url)) as client:
            with pytest.raises(
                Unavailable, match=f"no worker is online: the local worker exited with code {EXIT_MISUSED}"
            ):
                await client.health()
            job = await client.submit(SPEC)
            offer = WorkerOffer(capabilities={WorkerType.PROCESS: (Isolation.MINIMAL,)}, slots=1, cpus=1, memory_mb=1)
            async with own_user.async_client(base_url=listening.url) as worker:
                registration = msgspec.json.encode(Registration(name="other", offer=offer))
                headers = {"content-type": "application/json"}
                (await worker.post(REGISTER.url(), content=registration, headers=headers)).raise_for_status()
            assert (await client.health()).checks["store"] == "ok"
            assert (await client.job(job)).state is JobState.PENDING
    finally:
        await server.stop()


async def test_a_worker_is_started_once_the_machine_has_room_for_a_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start, refusals = WorkerProcess.start, [BlockingIOError(errno.EAGAIN, "Resource temporarily unavailable")]

    async def refuse_once(command: Sequence[str], *, captures_stderr: bool) -> WorkerProcess:
        if refusals:
            raise refusals.pop()
        return await start(command, captures_stderr=captures_stderr)

    monkeypatch.setattr(WorkerProcess, "start", refuse_once)
    worker = LocalWorker(build_program_config(settings_for(tmp_path)), grace_seconds=5, command=IDLE_WORKER)
    worker.start()
    await until_async(lambda: worker.pid is not None)
    await worker.stop()


async def test_a_worker_that_ignores_the_end_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("blixard.server.api.local_worker.KILL_SECONDS", 0.2)
    deaf = (IDLE_WORKER[0], "-c", "import signal, time; signal.signal(15, signal.SIG_IGN); signal.pause()")
    worker = LocalWorker(build_program_config(settings_for(tmp_path)), grace_seconds=0.1, command=deaf)
    worker.start()
    await until_async(lambda: worker.pid is not None)
    await worker.stop()
    assert worker.pid is None


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.9.9", "::1", "localhost"])
def test_loopback_addresses(host: str) -> None:
    assert is_loopback(host)


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "10.0.0.1", "example.com", ""])
def test_other_addresses(host: str) -> None:
    assert not is_loopback(host)


def python_job(code: str, **spec: object) -> dict[str, object]:
    """Return the body that submits one command at isolation minimal, with the id ``one``."""
    payload = {"kind": "command", "argv": [sys.executable, "-c", code]}
    requirements = {"isolation": "minimal"}
    return {
        "spec": {"name": "x", "payload": payload, "requirements": requirements, **spec},
        "jobs": [{"id": "one"}],
    }


async def state_of(client: httpx.AsyncClient) -> str:
    return str((await client.get("/jobs/one")).json()["state"])


async def wait_for_state(url: str, state: str) -> None:
    async with own_user.async_client(base_url=f"{url}/api/v1") as client:

        async def has_state() -> bool:
            return await state_of(client) == state

        await until_async(has_state, f"the job is {state}")


async def test_a_running_job_is_finished_within_the_grace_time(tmp_path: Path) -> None:
    """Given a job that runs until it sees a file; when the server is told to stop and then the file appears, it
    completes.
    """
    go = tmp_path / "go"
    code = f"import os, time\nwhile not os.path.exists({str(go)!r}): time.sleep(0.02)"
    with running(tmp_path / "data", {"shutdown_grace": 30.0}, worker=True) as server:
        async with own_user.async_client(base_url=f"{server.url}/api/v1") as client:
            assert (await client.post("/jobs", json=python_job(code))).status_code == 201
        await wait_for_state(server.url, "in_progress")
        server.signal(signal.SIGTERM)
        go.touch()
        assert await asyncio.to_thread(server.end) == 0
    with running(tmp_path / "data") as server:
        await wait_for_state(server.url, "completed")


async def test_a_job_that_outlasts_the_grace_time_is_given_back_at_no_cost(tmp_path: Path) -> None:
    with running(tmp_path / "data", {"shutdown_grace": 0.2}, worker=True) as server:
        async with own_user.async_client(base_url=f"{server.url}/api/v1") as client:
            assert (await client.post("/jobs", json=python_job("import time; time.sleep(600)"))).status_code == 201
        await wait_for_state(server.url, "in_progress")
        server.signal(signal.SIGINT)
        assert await asyncio.to_thread(server.end) == 0
    with running(tmp_path / "data") as server:
        await wait_for_state(server.url, "pending")
        async with own_user.async_client(base_url=f"{server.url}/api/v1") as client:
            assert (await client.get("/jobs/one")).json()["failures"] == 0


async def test_a_second_signal_ends_it_at_once_with_its_worker(tmp_path: Path) -> None:
    with running(tmp_path / "data", {"shutdown_grace": 600.0}, worker=True) as server:
        async with own_user.async_client(base_url=f"{server.url}/api/v1") as client:
            assert (await client.post("/jobs", json=python_job("import time; time.sleep(600)"))).status_code == 201
        await wait_for_state(server.url, "in_progress")
        (worker,) = psutil.Process(server.process.pid).children()
        server.signal(signal.SIGINT)
        await until_async(lambda: not port_answers(server.url))
        server.signal(signal.SIGINT)
        assert await asyncio.to_thread(server.end) == 130
        await until_async(lambda: not is_alive(worker))


def port_answers(url: str) -> bool:
    try:
        socket.create_connection(("127.0.0.1", int(url.rpartition(":")[2])), timeout=1).close()
    except OSError:
        return False
    return True


async def test_a_killed_server_takes_its_worker_along(tmp_path: Path) -> None:
    with running(tmp_path / "data", worker=True) as server:
        await until_async(lambda: bool(psutil.Process(server.process.pid).children()))
        (worker,) = psutil.Process(server.process.pid).children()
        server.signal(signal.SIGKILL)
        server.end()
        await until_async(lambda: not is_alive(worker))
