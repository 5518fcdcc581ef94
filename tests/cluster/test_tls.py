"""Nodes that encrypt what they say to each other, and believe their own authority only."""

from __future__ import annotations

import asyncio
import datetime as dt
import socket
import ssl
from pathlib import Path

import blixard_hiqlite
import msgspec
import pytest

from blixard.core.cluster.certificates import Authority, make_authority, make_csr, make_key, sign_node
from blixard.core.storage.database import Statement
from blixard.core.storage.hiqlite.database import HiqliteDatabase, to_engine_settings
from blixard.core.storage.hiqlite.settings import Member, NodeSettings, TlsFiles
from blixard.errors import StoreUnavailable
from blixard.protocol.transport.connections import NotTrusted, make_ssl_context
from blixard.protocol.transport.node_transport import NODE_NAME
from blixard.protocol.transport.short_http import ShortHttpClient
from blixard.server.api.http.certificate import Certificate
from blixard.server.api.http.listeners import bind_tcp
from blixard.server.api.node_startup import respond_while_starting
from tests.cluster.addresses import make_member, make_settings, write_certificate
from tests.waiting import PATIENCE

ADD = Statement(
    "add", "INSERT INTO tokens (id, namespace, name, hash, scopes, created_at) VALUES (:id, '', '', :id, '', 1)"
)
COUNT = Statement("count", "SELECT count(*) FROM tokens")
NOW = dt.datetime.now(dt.UTC)


def host_of(member: Member) -> str:
    return member.raft.rpartition(":")[0]


def encrypt(settings: NodeSettings, directory: Path, authority: Authority, trusted: Authority) -> NodeSettings:
    """Give a node a certificate of ``authority``, and have it believe ``trusted``."""
    directory.mkdir()
    own = next(member for member in settings.members if member.id == settings.node_id)
    key = make_key()
    files = TlsFiles(certificate=directory / "crt", key=directory / "key", authority=directory / "ca")
    files.key.write_text(key)
    files.certificate.write_text(sign_node(authority, make_csr(key), own.id, [host_of(own)], NOW))
    files.authority.write_text(trusted.certificate)
    return msgspec.structs.replace(settings, tls=files)


def peek(address: str, context: ssl.SSLContext) -> None:
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), 30) as plain, context.wrap_socket(plain, server_hostname=host):
        pass


@pytest.mark.timeout(240)
async def test_three_nodes_work_over_tls_and_one_is_removed(tmp_path: Path) -> None:
    members = tuple(make_member(number) for number in (1, 2, 3))
    authority = make_authority("test", "cluster_1", NOW)
    nodes = [
        HiqliteDatabase(
            encrypt(
                make_settings(member.id, members, tmp_path / f"node-{member.id}"),
                tmp_path / f"tls-{member.id}",
                authority,
                authority,
            )
        )
        for member in members
    ]
    try:
        await asyncio.gather(*(node.open() for node in nodes))
        for number, node in enumerate(nodes):
            await node.write(ADD, {"id": str(number)})
            assert await node.read(COUNT) == [(number + 1,)]
        believing = ssl.create_default_context(cadata=authority.certificate)
        other = ssl.create_default_context(cadata=make_authority("test", "cluster_2", NOW).certificate)
        for address in (members[0].raft, members[0].api):
            await asyncio.to_thread(peek, address, believing)
            with pytest.raises(ssl.SSLCertVerificationError):
                await asyncio.to_thread(peek, address, other)
        await nodes[2].abandon()
        async with asyncio.timeout(PATIENCE):
            while (await nodes[0].status())["leader"] not in (1, 2):  # noqa: ASYNC110 - an election has no event
                await asyncio.sleep(0.05)
            await nodes[0].remove_member(3)
            while {member[0] for member in (await nodes[0].status())["members"]} != {1, 2}:  # noqa: ASYNC110 - as above
                await asyncio.sleep(0.05)
    finally:
        await asyncio.gather(*(node.abandon() for node in nodes))


async def test_an_authority_that_cannot_be_read_is_said_at_the_start(tmp_path: Path) -> None:
    member = make_member(1)
    authority = make_authority("test", "cluster_1", NOW)
    settings = encrypt(make_settings(1, (member,), tmp_path / "node"), tmp_path / "tls", authority, authority)
    assert settings.tls is not None
    for content in ("", "nonsense"):
        settings.tls.authority.write_text(content)
        with pytest.raises(StoreUnavailable, match="CA certificate"):
            await HiqliteDatabase(settings).open()


async def test_a_node_with_a_certificate_of_another_authority_is_not_let_in(tmp_path: Path) -> None:
    """It knows the secrets, and the leader still sends it nothing."""
    members = (make_member(1), make_member(2))
    ours, theirs = (make_authority("test", number, NOW) for number in ("cluster_1", "cluster_2"))
    first, second = (make_settings(member.id, members, tmp_path / f"node-{member.id}") for member in members)
    first = encrypt(first, tmp_path / "tls-1", ours, ours)
    second = encrypt(second, tmp_path / "tls-2", theirs, ours)
    leading = asyncio.ensure_future(blixard_hiqlite.start(to_engine_settings(first)))
    impatient = to_engine_settings(second)
    impatient["start_seconds"] = 6.0
    with pytest.raises(blixard_hiqlite.StartFailed, match="did not become a member"):
        await blixard_hiqlite.start(impatient)
    node = await leading
    assert [member[0] for member in (await node.status())["members"] if member[3]] == [1]
    await asyncio.to_thread(node.end, 5.0)


async def test_nodes_get_the_certificate_of_the_cluster(tmp_path):
    files = {}
    for name, host in {"public": "127.0.0.1", "cluster": NODE_NAME, "other": NODE_NAME}.items():
        (tmp_path / name).mkdir()
        files[name] = write_certificate(tmp_path / name, make_authority(name, name, NOW), 1, host)
    for_nodes = Certificate(files["cluster"].certificate, files["cluster"].key)
    certificate = Certificate(files["public"].certificate, files["public"].key, for_nodes=for_nodes)

    async def request(trusted):
        async with ShortHttpClient(PATIENCE, make_ssl_context(files[trusted].authority)) as client:
            return [(await client.request(f"https://127.0.0.1:{tcp.getsockname()[1]}")).status for _ in range(2)]

    with bind_tcp("127.0.0.1", 0) as tcp:
        async with respond_while_starting(tcp, certificate):
            assert await request("public") == await request("cluster") == [503, 503]
            with pytest.raises(NotTrusted):
                await request("other")
