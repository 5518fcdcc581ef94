"""Loopback addresses for nodes: no two tests meet, whichever run at once."""

from __future__ import annotations

import datetime as dt
import secrets
from pathlib import Path

import msgspec

from blixard.core.cluster.certificates import make_csr, make_key, sign_node
from blixard.core.storage.database import Database
from blixard.core.storage.hiqlite.settings import Member, NodeSettings, TlsFiles

RAFT_PORT = 7101
API_PORT = 7102


def pick_host() -> str:
    """Return an address of 127.0.0.0/8 that nobody else uses: one of sixteen million, so ports can be fixed."""
    parts = [1 + secrets.randbelow(254) for _ in range(3)]
    return "127." + ".".join(map(str, parts))


def make_member(node_id: int) -> Member:
    host = pick_host()
    return Member(id=node_id, raft=f"{host}:{RAFT_PORT}", api=f"{host}:{API_PORT}")


def make_settings(node_id: int, members: tuple[Member, ...], data_dir: Path) -> NodeSettings:
    own = next(member for member in members if member.id == node_id)
    return NodeSettings(
        node_id=node_id,
        members=members,
        data_dir=data_dir,
        raft_secret="raft secret of a test",
        api_secret="api secret of a test",
        listen=own.raft.rpartition(":")[0],
        may_found=True,
    )


def write_certificate(directory, authority, number, host):
    """Write the TLS files of a node, and return their paths."""
    key = make_key()
    files = TlsFiles(
        certificate=directory / f"node-{number}.pem",
        key=directory / f"node-{number}.key",
        authority=directory / "authority.pem",
    )
    files.certificate.write_text(sign_node(authority, make_csr(key), number, [host], dt.datetime.now(dt.UTC)))
    files.key.write_text(key)
    files.authority.write_text(authority.certificate)
    return files


def make_single(data_dir: Path) -> NodeSettings:
    """Return the settings of a cluster of one node, which starts quickly: it looks for others during
    five heartbeats.
    """
    settings = make_settings(1, (make_member(1),), data_dir)
    return msgspec.structs.replace(settings, heartbeat_seconds=0.02, election_seconds=(0.1, 0.2))


def make_single_database(data_dir: Path, **options: Path) -> Database:
    """Return the store of a cluster of one node. Only the cluster tier has the binding, so it is imported here."""
    from blixard.core.storage.hiqlite.database import HiqliteDatabase

    return HiqliteDatabase(make_single(data_dir), **options)
