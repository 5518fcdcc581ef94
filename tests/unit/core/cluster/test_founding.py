"""What makes a directory a node's, or refuses to, without any other process."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import os
import socket
import ssl
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import apsw
import msgspec
import pytest

from blixard.core.cluster.bootstrap import BootstrapPlan, bootstrap_cluster
from blixard.core.cluster.certificates import fingerprint, make_authority, make_csr, make_key, sign_node
from blixard.core.cluster.directory import count_jobs
from blixard.core.cluster.identity import load_identity, save_identity, store_settings
from blixard.core.cluster.join_token import JoinToken, parse_token
from blixard.core.cluster.joining import JoinPlan, join_cluster
from blixard.core.services.clock import SystemClock
from blixard.core.services.control_plane import ControlPlaneConfig, build_control_plane
from blixard.core.storage.database import Statement
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore
from blixard.core.storage.hiqlite.database import HiqliteDatabase
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.domain.job import NewJob
from blixard.domain.payload import CommandPayload
from blixard.domain.spec import JobSpec
from blixard.errors import BlixardError, ConfigError, Conflict, InvalidRequest, ServerUnreachable, StoreUnavailable
from blixard.protocol.cluster import NodeAddresses
from blixard.protocol.jobs import SubmitRequest
from blixard.system.filesystem import make_private_directory
from blixard.system.locks import FileLock
from tests.cluster.addresses import pick_host
from tests.unit.core.cluster.identities import make_identity

CLOCK = SystemClock()
JOBS = 3


def place(host: str, node_id: int = 1) -> NodeAddresses:
    return NodeAddresses(id=node_id, http=f"{host}:7103", raft=f"{host}:7101", api=f"{host}:7102")


def plan_for(data_dir: Path, **changes: object) -> BootstrapPlan:
    host = pick_host()
    plan = BootstrapPlan(data_dir=data_dir, name="test", listen=host, addresses=place(host))
    return msgspec.structs.replace(plan, **changes)


def joining_plan(data_dir: Path, **changes: object) -> JoinPlan:
    host = pick_host()
    token = JoinToken(cluster_id="cluster_1", url=f"http://{pick_host()}:7103", fingerprint="", secret="s")
    plan = JoinPlan(token=token, data_dir=data_dir, listen=host, addresses=place(host, 0))
    return msgspec.structs.replace(plan, **changes)


async def fill(data_dir: Path) -> str:
    """Give a directory jobs, a blob and a secret's key, as a single machine's; return the blob's digest."""
    make_private_directory(data_dir)
    blobs = LocalBlobStore(data_dir / "blobs")
    plane = build_control_plane(
        SqliteDatabase(data_dir / "blixard.db"), blobs, LocalLogStore(data_dir / "logs"), ControlPlaneConfig()
    )
    await plane.open()
    spec = JobSpec(name="j", payload=CommandPayload(argv=("true",)))
    await plane.submissions.submit("default", SubmitRequest(spec=spec, jobs=[NewJob() for _ in range(JOBS)]))
    digest = await blobs.put(b"a blob")
    await plane.close()
    (data_dir / "secret.key").write_text("a" * 43 + "=")
    return digest


def contents(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*")) if directory.exists() else []


async def count_in_store(data_dir: Path) -> object:
    identity = load_identity(data_dir)
    assert identity is not None
    settings = msgspec.structs.replace(
        store_settings(identity, data_dir), heartbeat_seconds=0.05, election_seconds=(0.2, 0.4)
    )
    database = HiqliteDatabase(settings)
    await database.open()
    try:
        return await database.read(
            Statement("count", "SELECT (SELECT count(*) FROM jobs), (SELECT count(*) FROM nodes)")
        )
    finally:
        await database.close()


async def test_a_new_cluster_has_one_node_and_a_token_and_no_secret_lies_open(tmp_path: Path) -> None:
    made = await bootstrap_cluster(plan_for(tmp_path / "node"), CLOCK)
    assert load_identity(tmp_path / "node") == made.identity
    assert made.identity.tls is None
    assert made.admin_token is None
    token = parse_token(made.join_token.token)
    assert (token.url, token.cluster_id) == (made.identity.url, made.identity.cluster_id)
    assert await count_in_store(tmp_path / "node") == [(0, 1)]
    assert not (tmp_path / "node").stat().st_mode & 0o077


async def test_a_cluster_that_encrypts_has_certificates_and_an_access_token(tmp_path: Path) -> None:
    made = await bootstrap_cluster(plan_for(tmp_path / "node", encrypts=True), CLOCK)
    assert made.identity.url.startswith("https://")
    assert made.admin_token is not None
    for path in (tmp_path / "node" / "tls").iterdir():
        assert not path.stat().st_mode & 0o077


@pytest.mark.parametrize("place_name", ["source", "elsewhere"])
async def test_all_that_a_single_machine_has_comes_along(tmp_path: Path, place_name: str) -> None:
    source, data_dir = tmp_path / "source", tmp_path / place_name
    digest = await fill(source)
    made = await bootstrap_cluster(plan_for(data_dir, source=source), CLOCK)
    assert made.jobs == JOBS
    assert await count_in_store(data_dir) == [(JOBS, 1)]
    assert await LocalBlobStore(data_dir / "blobs").get(digest) == b"a blob"
    assert (data_dir / "secret.key").read_text() == "a" * 43 + "="
    if data_dir == source:
        assert (source / "blixard.db.before-cluster").is_file()
        assert not (source / "blixard.db").exists()
    else:
        assert count_jobs(source) == JOBS


async def test_a_backup_of_a_cluster_becomes_a_cluster_of_its_own(tmp_path: Path) -> None:
    """Who belonged to the other one, and who might join it, is forgotten."""
    await fill(tmp_path)
    with contextlib.closing(apsw.Connection(str(tmp_path / "blixard.db"))) as connection:
        for number in (1, 2):
            values = (number, *(f"{kind}{number}" for kind in ("raft", "api", "http", "key")))
            connection.execute("INSERT INTO nodes VALUES (?, ?, ?, ?, ?, '0.1.0', NULL, 1, NULL, NULL)", values)
        connection.execute("INSERT INTO join_tokens VALUES ('join', 'hash', 1, 9e15, 1)")
    await bootstrap_cluster(plan_for(tmp_path, source=tmp_path), CLOCK)
    assert await count_in_store(tmp_path) == [(JOBS, 1)]


async def refuse_init(plan: BootstrapPlan, kind: type[BlixardError], match: str) -> BlixardError:
    before = contents(plan.data_dir)
    with pytest.raises(kind, match=match) as refused:
        await bootstrap_cluster(plan, CLOCK)
    assert contents(plan.data_dir) == before
    assert refused.value.hint
    return refused.value


async def test_init_where_a_cluster_or_the_rest_of_one_is(tmp_path: Path) -> None:
    save_identity(tmp_path / "node", make_identity())
    await refuse_init(plan_for(tmp_path / "node"), Conflict, "belongs to node 1 of the cluster 'test'")
    (tmp_path / "half" / "store").mkdir(parents=True)
    await refuse_init(plan_for(tmp_path / "half"), Conflict, r"without a cluster\.json")


async def test_init_where_jobs_are_names_the_way_to_keep_them(tmp_path: Path) -> None:
    await fill(tmp_path / "node")
    error = await refuse_init(plan_for(tmp_path / "node"), Conflict, "contains 3 jobs from a standalone host")
    assert error.hint == f"import them with --from {tmp_path / 'node'}"


async def test_init_where_a_database_was_lost(tmp_path: Path) -> None:
    (tmp_path / "blobs" / "ab").mkdir(parents=True)
    (tmp_path / "blobs" / "ab" / ("ab" * 32)).write_bytes(b"a result")
    with pytest.raises(StoreUnavailable, match=r"blixard\.db is missing, but related files still exist: .*blobs"):
        count_jobs(tmp_path)


async def test_init_from_what_is_no_data_directory_or_in_use(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    await refuse_init(plan_for(tmp_path / "node", source=tmp_path / "empty"), ConfigError, r"blixard\.db not found")
    save_identity(tmp_path / "other", make_identity())
    error = await refuse_init(
        plan_for(tmp_path / "node", source=tmp_path / "other"), ConfigError, "belongs to node 1 of the cluster 'test'"
    )
    assert "backup" in str(error.hint)
    (tmp_path / "odd").mkdir()
    (tmp_path / "odd" / "blixard.db").write_bytes(b"no database" * 500)
    await refuse_init(plan_for(tmp_path / "node", source=tmp_path / "odd"), ConfigError, "not a Blixard database")
    await fill(tmp_path / "full")
    for name, match in (("owner.lock", "a server is running"), ("submitters/one.lock", "another process is using")):
        lock = FileLock.acquire(tmp_path / "full" / name)
        await refuse_init(plan_for(tmp_path / "node", source=tmp_path / "full"), Conflict, match)
        lock.release()
    (tmp_path / "mine" / "blobs").mkdir(parents=True)
    await refuse_init(plan_for(tmp_path / "mine", source=tmp_path / "full"), ConfigError, "already contains blobs")


async def test_init_on_a_port_that_is_taken(tmp_path: Path) -> None:
    plan = plan_for(tmp_path / "node")
    with socket.socket() as taken:
        taken.bind((plan.listen, 7102))
        taken.listen()
        await refuse_init(plan, ConfigError, "port 7102 is already in use on 127")


async def test_init_with_what_is_no_address_or_name(tmp_path: Path) -> None:
    bad: list[tuple[dict[str, object], str]] = [
        ({"addresses": place("[::1]")}, "IPv6"),
        ({"listen": "::"}, "IPv6"),
        ({"name": ""}, "--name"),
        ({"name": "x" * 64}, "--name"),
        ({"name": "a\nb"}, "--name"),
    ]
    for change, match in bad:
        with pytest.raises(InvalidRequest, match=match):
            await bootstrap_cluster(plan_for(tmp_path / "node", **change), CLOCK)
    assert not (tmp_path / "node").exists()


async def test_an_init_that_fails_half_way_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(self: HiqliteDatabase) -> None:
        raise ConfigError("the disk is gone", hint="another disk")

    monkeypatch.setattr(HiqliteDatabase, "open", fail)
    await refuse_init(plan_for(tmp_path / "node"), ConfigError, "the disk is gone")
    assert contents(tmp_path / "node") == []


# Joining, as far as the machine alone can tell


def refuse_join(plan: JoinPlan, kind: type[BlixardError], match: str) -> None:
    before = contents(plan.data_dir)
    with pytest.raises(kind, match=match) as refused:
        join_cluster(plan, CLOCK)
    assert contents(plan.data_dir) == before
    assert refused.value.hint


async def test_join_where_a_node_is_or_jobs_are(tmp_path: Path) -> None:
    identity = make_identity()
    save_identity(tmp_path / "node", identity)
    refuse_join(joining_plan(tmp_path / "node"), Conflict, "belongs to node 1 .* not to the cluster you are joining")
    same = msgspec.structs.replace(joining_plan(tmp_path).token, cluster_id=identity.cluster_id)
    refuse_join(joining_plan(tmp_path / "node", token=same), Conflict, "is already node 1 of the cluster 'test'")
    await fill(tmp_path / "full")
    refuse_join(joining_plan(tmp_path / "full"), Conflict, "contains 3 jobs from a standalone host")
    lock = FileLock.acquire(tmp_path / "served" / "owner.lock")
    refuse_join(joining_plan(tmp_path / "served"), Conflict, "a server is running")
    lock.release()


def test_join_on_a_port_that_is_taken_and_of_a_node_that_does_not_answer(tmp_path: Path) -> None:
    plan = joining_plan(tmp_path / "node")
    with socket.socket() as taken:
        taken.bind((plan.listen, 7101))
        taken.listen()
        refuse_join(plan, ConfigError, "port 7101")
    refuse_join(plan, ServerUnreachable, "no response from http://127")


def serve_once(answer: bytes) -> tuple[str, Callable[[], None]]:
    """Answer one request with these bytes; return the URL and what waits for the end."""
    server = socket.socket()
    server.bind((pick_host(), 0))
    server.listen()
    host, port = server.getsockname()

    def run() -> None:
        with server, server.accept()[0] as connection:
            connection.recv(65536)
            connection.sendall(answer)

    thread = threading.Thread(target=run)
    thread.start()
    return f"http://{host}:{port}", thread.join


# Any: a greeting with any field changed.
def greeting(**changes: Any) -> bytes:
    body = {
        "cluster_id": "cluster_1",
        "cluster_name": "prod",
        "node_id": 1,
        "version": "0.1.0",
        "now": "2026-11-24T00:00:00Z",
        "authority": "",
        **changes,
    }
    content = msgspec.json.encode(body)
    head = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nBlixard-Protocol: 1\r\n"
    head += f"Content-Length: {len(content)}\r\n\r\n"
    return head.encode() + content


@pytest.mark.parametrize(
    ("answer", "match"),
    [
        (greeting(cluster_id="cluster_2"), "belongs to another cluster"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}", "not a compatible Blixard server"),
        (greeting(node_id="one"), "invalid response"),
    ],
)
def test_what_answers_must_be_the_cluster_of_the_token(tmp_path: Path, answer: bytes, match: str) -> None:
    url, wait = serve_once(answer)
    token = msgspec.structs.replace(joining_plan(tmp_path).token, url=url)
    refuse_join(joining_plan(tmp_path / "node", token=token), Conflict, match)
    wait()


class Impostor:
    """Stands where a node should be, with a certificate of its own authority, and keeps all that is sent to it."""

    def __init__(self, directory: Path, answer: Callable[[str], bytes]) -> None:
        now = dt.datetime.now(dt.UTC)
        signing, key, host = make_authority("false", "cluster_1", now), make_key(), pick_host()
        self.authority = signing.certificate
        directory.mkdir()
        (directory / "crt").write_text(sign_node(signing, make_csr(key), 1, [host], now))
        (directory / "key").write_text(key)
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(directory / "crt", directory / "key")
        self._answer = answer
        self._server = socket.create_server((host, 0))
        self.url = f"https://{host}:{self._server.getsockname()[1]}"
        self.received = b""
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        with contextlib.suppress(OSError):  # the listening socket is closed: the end
            while True:
                connection, _ = self._server.accept()
                with contextlib.suppress(OSError), self._context.wrap_socket(connection, server_side=True) as stream:
                    self.received += stream.recv(65536)
                    stream.sendall(self._answer(self.authority))

    def stop(self) -> None:
        self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()
        self._thread.join()


@pytest.mark.parametrize("claims_the_right_authority", [False, True])
def test_whoever_is_in_between_is_not_told_the_secret(tmp_path: Path, claims_the_right_authority: bool) -> None:
    """It has no certificate of the authority that the token names: not if it shows another one, and not if it shows
    that one.
    """
    right = make_authority("prod", "cluster_1", dt.datetime.now(dt.UTC)).certificate
    impostor = Impostor(
        tmp_path / "impostor", lambda own: greeting(authority=right if claims_the_right_authority else own)
    )
    token = JoinToken(
        cluster_id="cluster_1", url=impostor.url, fingerprint=fingerprint(right), secret="the very secret"
    )
    plan = joining_plan(tmp_path / "node", token=token)
    try:
        if claims_the_right_authority:
            refuse_join(plan, ConfigError, "the cluster's CA did not sign")
        else:
            refuse_join(plan, Conflict, "its CA fingerprint does not match")
    finally:
        impostor.stop()
    assert b"GET /api/v1/cluster/greeting" in impostor.received
    assert b"the very secret" not in impostor.received


def test_nothing_is_open_to_others_whatever_the_umask(tmp_path: Path) -> None:
    plan = plan_for(tmp_path / "node")
    mask = os.umask(0)
    try:
        asyncio.run(bootstrap_cluster(plan, CLOCK))
    finally:
        os.umask(mask)
    open_to_others = [
        name
        for name in contents(plan.data_dir)
        if (plan.data_dir / name).stat().st_mode & 0o007 and not name.startswith("store/")
    ]
    assert open_to_others == []
