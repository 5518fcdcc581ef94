"""Backups as a person makes them: while a store is written, checked, damaged, and brought back."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import apsw
import msgspec
import pytest

from blixard.core.services.clock import SystemClock
from blixard.core.storage.database import Statement
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.recovery.backup import (
    BLOBS,
    DATABASE,
    MANIFEST,
    make_backup,
    read_manifest,
    restore_backup,
    verify_backup,
)
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.errors import ConfigError, Conflict
from tests.cluster.addresses import make_single_database

pytestmark = pytest.mark.default

NOW = SystemClock().now()
ADD = Statement(
    "add",
    "INSERT INTO tokens (id, namespace, name, hash, scopes, created_at) VALUES (:id, '*', '', :id, '', 1) RETURNING id",
)
REFER = Statement("refer", "INSERT INTO blob_refs (digest, namespace, owner) VALUES (:digest, 'default', 'job:x')")
COUNT = "SELECT count(*) FROM tokens"
WRITES = 300
PROGRAM = """
import asyncio, sys
from pathlib import Path
from blixard.core.storage.recovery.backup import make_backup
from blixard.core.storage.files.blobs import LocalBlobStore
database, blobs, target = map(Path, sys.argv[1:])
asyncio.run(make_backup(database, LocalBlobStore(blobs), target, now=1, version="test"))
"""


async def make_store(directory: Path) -> tuple[SqliteDatabase, LocalBlobStore, str]:
    database, blobs = SqliteDatabase(directory / DATABASE), LocalBlobStore(directory / BLOBS)
    await database.open()
    digest = await blobs.put(b"content")
    await blobs.put(b"nobody refers to this")
    await database.write(REFER, {"digest": digest})
    await database.write(ADD, {"id": "one"})
    return database, blobs, digest


async def back_up(directory: Path, target: Path) -> None:
    """In a process of its own, as the command is: the store may be open in this one."""
    command = [sys.executable, "-c", PROGRAM, str(directory), str(target.with_name("data") / BLOBS), str(target)]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


async def test_a_backup_brings_back_the_database_and_the_blobs_that_it_refers_to(tmp_path: Path) -> None:
    database, blobs, digest = await make_store(tmp_path / "data")
    await database.close()
    made = await make_backup(tmp_path / "data" / DATABASE, blobs, tmp_path / "b", now=NOW, version="1")
    assert [record.digest for record in made.blobs] == [digest]
    assert await verify_backup(tmp_path / "b") == []
    assert await restore_backup(tmp_path / "b", tmp_path / "new") == made == read_manifest(tmp_path / "b")
    restored = SqliteDatabase(tmp_path / "new" / DATABASE)
    await restored.open()
    assert await restored.read(Statement("count", COUNT)) == [(1,)]
    await restored.close()
    assert await LocalBlobStore(tmp_path / "new" / BLOBS).get(digest) == b"content"


@pytest.mark.parametrize("kind", ["machine", pytest.param("node", marks=pytest.mark.cluster)])
async def test_a_backup_is_one_moment_while_writes_go_on(tmp_path: Path, kind: str) -> None:
    data = tmp_path / "data"
    database = SqliteDatabase(data / DATABASE) if kind == "machine" else make_single_database(data)
    await database.open()
    path = data / DATABASE if kind == "machine" else data / "state_machine" / "db" / "hiqlite.db"
    for number in range(20):
        await database.write(ADD, {"id": f"before {number}"})
    copying = asyncio.create_task(back_up(path, tmp_path / "b"))
    written = 0
    while not copying.done() or written < WRITES:
        await database.write(ADD, {"id": f"meanwhile {written}"})
        written += 1
    await copying
    await database.close()
    assert await verify_backup(tmp_path / "b") == []
    with apsw.Connection(str(tmp_path / "b" / DATABASE)) as copy:
        ids = {str(row[0]) for row in copy.execute("SELECT id FROM tokens")}
        assert copy.execute("SELECT count(*) FROM sqlite_schema WHERE name LIKE '\\_%' ESCAPE '\\'").get == 0
    assert {f"before {number}" for number in range(20)} <= ids
    meanwhile = len(ids) - 20
    assert ids >= {f"meanwhile {number}" for number in range(meanwhile)}  # without a gap: one moment
    assert (read_manifest(tmp_path / "b").commit is None) == (kind == "machine")


def _spoil_database(backup: Path) -> None:
    content = bytearray((backup / DATABASE).read_bytes())
    content[len(content) // 2] ^= 1
    (backup / DATABASE).write_bytes(content)


def _lose_blob(backup: Path) -> None:
    _find_blob(backup).unlink()


def _spoil_blob(backup: Path) -> None:
    blob = _find_blob(backup)
    blob.chmod(0o600)
    blob.write_bytes(b"other content")


def _find_blob(backup: Path) -> Path:
    return next(path for path in (backup / BLOBS).rglob("*") if path.is_file() and len(path.name) > 32)


DAMAGES: dict[str, Callable[[Path], None]] = {
    "has changed": _spoil_database,
    "is missing": _lose_blob,
    "is corrupt": _spoil_blob,
}


@pytest.mark.integration
@pytest.mark.parametrize("told", DAMAGES)
async def test_a_damaged_backup_is_told_and_not_restored(tmp_path: Path, told: str) -> None:
    database, blobs, _ = await make_store(tmp_path / "data")
    await database.close()
    await make_backup(tmp_path / "data" / DATABASE, blobs, tmp_path / "b", now=NOW, version="1")
    DAMAGES[told](tmp_path / "b")
    (problem,) = await verify_backup(tmp_path / "b")
    assert told in problem
    with pytest.raises(ConfigError, match="corrupt"):
        await restore_backup(tmp_path / "b", tmp_path / "new")
    assert not (tmp_path / "new").exists()


async def test_a_manifest_that_was_edited_is_noticed(tmp_path: Path) -> None:
    database, blobs, _ = await make_store(tmp_path / "data")
    await database.close()
    await make_backup(tmp_path / "data" / DATABASE, blobs, tmp_path / "b", now=NOW, version="1")
    manifest = msgspec.structs.replace(read_manifest(tmp_path / "b"), blobs=[])
    (tmp_path / "b" / MANIFEST).write_bytes(msgspec.json.encode(manifest))
    with pytest.raises(ConfigError, match="corrupt"):
        await verify_backup(tmp_path / "b")


async def test_nothing_is_restored_over_what_is_there_and_no_backup_is_overwritten(tmp_path: Path) -> None:
    database, blobs, _ = await make_store(tmp_path / "data")
    await database.close()
    source = tmp_path / "data" / DATABASE
    await make_backup(source, blobs, tmp_path / "b", now=NOW, version="1")
    with pytest.raises(Conflict, match="already exists"):
        await make_backup(source, blobs, tmp_path / "b", now=NOW, version="1")
    with pytest.raises(Conflict, match="not empty"):
        await restore_backup(tmp_path / "b", tmp_path / "data")
    (tmp_path / "node").mkdir()
    (tmp_path / "node" / "cluster.json").write_text("{}")
    with pytest.raises(Conflict, match="belongs to a cluster node"):
        await restore_backup(tmp_path / "b", tmp_path / "node")
    assert [path.name for path in (tmp_path / "node").iterdir()] == ["cluster.json"]
    with pytest.raises(ConfigError, match="not a backup"):
        await restore_backup(tmp_path / "data", tmp_path / "new")
    with pytest.raises(ConfigError, match=r"database .* does not exist"):
        await make_backup(tmp_path / "gone", blobs, tmp_path / "c", now=NOW, version="1")


async def test_a_blob_that_was_missing_is_told_and_the_rest_is_kept(tmp_path: Path) -> None:
    database, blobs, digest = await make_store(tmp_path / "data")
    await database.close()
    await blobs.delete(digest)
    made = await make_backup(tmp_path / "data" / DATABASE, blobs, tmp_path / "b", now=NOW, version="1")
    assert made.missing == [digest]
    assert len(await verify_backup(tmp_path / "b")) == 1
    assert (await restore_backup(tmp_path / "b", tmp_path / "new")).missing == [digest]


def run(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "BLIXARD_STORAGE__DATA_DIR": str(directory / "data")}
    return subprocess.run(
        [sys.executable, "-m", "blixard", *arguments],
        cwd=directory,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.integration
async def test_the_commands_say_what_is_wrong_and_end_with_one(tmp_path: Path) -> None:
    database, _, digest = await make_store(tmp_path / "data")
    await database.close()
    assert run(tmp_path, "backup", "b", "--json").returncode == 0
    assert run(tmp_path, "verify", "b").stdout == "b (backup): in order\n"
    _spoil_blob(tmp_path / "data")
    said = run(tmp_path, "verify", "--json")
    assert said.returncode == 1
    assert json.loads(said.stdout)[0]["problems"] == [
        f"the blob {digest} is corrupt: its content does not match its digest"
    ]
    assert run(tmp_path, "restore", "b").returncode == 2
