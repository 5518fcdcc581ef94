"""Damaged databases: all that is whole is brought out, and what is not is named."""

from __future__ import annotations

import errno
import hashlib
import random
import shutil
from collections.abc import Callable
from contextlib import closing
from importlib.resources import files
from pathlib import Path

import apsw
import pytest

from blixard.config.settings import Settings, StorageSettings
from blixard.core.services.health import StoreHealth
from blixard.core.storage.database import Statement
from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.files.logs import LocalLogStore, LogAppend
from blixard.core.storage.recovery.backup import check_database
from blixard.core.storage.recovery.rescue import RescueResult, rescue
from blixard.core.storage.recovery.rescue_gaps import restore_migrations
from blixard.core.storage.sqlite.database import SqliteDatabase
from blixard.core.storage.sqlite.migrator import is_up_to_date, load_migrations, migrate
from blixard.domain.dependency import Dependency
from blixard.domain.job import NewJob
from blixard.domain.job_io.log import LogRecord
from blixard.domain.job_limits import Share
from blixard.domain.payload import CommandPayload, FunctionPayload
from blixard.domain.spec import JobSpec
from blixard.embedded.client import EmbeddedClient
from blixard.errors import ConfigError, Conflict, StoreDamaged, StoreFull, StoreUnavailable
from blixard.protocol.jobs import SubmitRequest

pytestmark = pytest.mark.integration

JOBS = 800


async def fill(data_dir: Path) -> None:
    async with EmbeddedClient(Settings(storage=StorageSettings(data_dir=data_dir))) as client:
        await client.put_blob(b"content")
        jobs = [NewJob(id=f"job-{number}") for number in range(JOBS)]
        await client.submit_many(
            SubmitRequest(spec=JobSpec(name="j", payload=CommandPayload(argv=("true",))), jobs=jobs)
        )


def spoil_pages(database: Path, table: str, count: int, chance: random.Random) -> None:
    with closing(apsw.Connection(str(database))) as connection:
        pages = connection.execute(
            "SELECT pageno FROM dbstat WHERE name = ? AND pagetype = 'leaf'", (table,)
        ).fetchall()
    content = bytearray(database.read_bytes())
    for (page,) in chance.sample(pages, min(count, len(pages))):
        place = (int(str(page)) - 1) * 4096
        content[place : place + 200] = b"\xff" * 200
    database.write_bytes(content)


async def bring_out(data_dir: Path, target: Path) -> RescueResult:
    return await rescue(data_dir / "blixard.db", LocalBlobStore(data_dir / "blobs"), data_dir, target)


def ids_in(data_dir: Path) -> set[str]:
    with closing(apsw.Connection(str(data_dir / "blixard.db"))) as connection:
        return {str(row[0]) for row in connection.execute("SELECT id FROM jobs")}


@pytest.mark.parametrize("pages", [0, 1, 3])
async def test_every_job_is_brought_out_or_named(tmp_path: Path, pages: int) -> None:
    await fill(tmp_path / "data")
    spoil_pages(tmp_path / "data" / "blixard.db", "jobs", pages, random.Random(pages))
    made = await bring_out(tmp_path / "data", tmp_path / "new")
    found = ids_in(tmp_path / "new")
    named = {sentence.split()[2] for sentence in made.lost if sentence.startswith("the job ")}
    assert found | named == {f"job-{number}" for number in range(JOBS)}
    assert not found & named
    assert made.jobs == len(found) > JOBS * 0.7
    assert bool(named) == bool(made.lost) == bool(pages)
    assert check_database(tmp_path / "new" / "blixard.db") == []
    async with EmbeddedClient(Settings(storage=StorageSettings(data_dir=tmp_path / "new"))) as client:
        assert sum((await client.stats()).jobs.values()) == len(found)


async def test_other_tables_and_what_cannot_be_read_at_all_are_told(tmp_path: Path) -> None:
    await fill(tmp_path / "data")
    spoil_pages(tmp_path / "data" / "blixard.db", "events", 1, random.Random(1))
    made = await bring_out(tmp_path / "data", tmp_path / "new")
    assert made.lost == ["the table events has rows that cannot be read"]
    assert made.jobs == JOBS
    with pytest.raises(Conflict, match="already exists"):
        await bring_out(tmp_path / "data", tmp_path / "new")
    database = tmp_path / "data" / "blixard.db"
    database.write_bytes(b"x" * len(database.read_bytes()))
    with pytest.raises(ConfigError, match="the schema of"):
        await bring_out(tmp_path / "data", tmp_path / "newer")
    assert not (tmp_path / "newer").exists()


def spoil_table(database: Path, table: str) -> None:
    with closing(apsw.Connection(str(database))) as connection:
        page = int(str(connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = ?", (table,)).get))
    content = bytearray(database.read_bytes())
    content[(page - 1) * 4096 : page * 4096] = bytes(4096)
    database.write_bytes(content)


@pytest.mark.parametrize(
    "tables", [["schema_migrations"], ["placement_classes"], ["specs"], ["specs", "placement_classes"]]
)
async def test_jobs_stay_visible_when_a_table_that_they_need_is_lost(tmp_path: Path, tables: list[str]) -> None:
    data, new = tmp_path / "data", tmp_path / "new"
    await fill(data)
    for table in tables:
        spoil_table(data / "blixard.db", table)
    made = await bring_out(data, new)
    assert made.jobs == JOBS
    assert all(f"the table {table} has rows that cannot be read" in made.lost for table in tables)
    assert check_database(new / "blixard.db") == []
    async with EmbeddedClient(Settings(storage=StorageSettings(data_dir=new))) as client:
        page = await client.jobs(limit=JOBS)
        assert {job.id for job in page.jobs} == {f"job-{number}" for number in range(JOBS)}
        job = await client.job("job-1")
        assert (job.name, job.state) == (("lost", "failed") if "specs" in tables else ("j", "pending"))


def spoil_first_page(content: bytearray) -> None:
    content[:4096] = random.Random(1).randbytes(4096)


def spoil_list_of_tables(content: bytearray) -> None:
    place = content.index(b"CREATE TABLE specs") // 4096 * 4096
    content[place : place + 4096] = bytes(4096)


def cut_short(content: bytearray) -> None:
    del content[len(content) // 4096 * 7 // 8 * 4096 :]


@pytest.mark.parametrize("spoil", [spoil_first_page, spoil_list_of_tables, cut_short])
async def test_damage_that_hides_the_whole_database_is_told_and_mended(
    tmp_path: Path, spoil: Callable[[bytearray], None]
) -> None:
    data, new = tmp_path / "data", tmp_path / "new"
    await fill(data)
    content = bytearray((data / "blixard.db").read_bytes())
    spoil(content)
    (data / "blixard.db").write_bytes(content)
    with pytest.raises(StoreDamaged, match="--rescue"):
        await fill(data)
    assert "cannot be read" in check_database(data / "blixard.db")[0]
    made = await bring_out(data, new)
    assert made.lost
    assert made.jobs == JOBS or (spoil is cut_short and made.jobs > JOBS / 4)
    assert check_database(new / "blixard.db") == []
    assert {path.name for path in new.iterdir()} <= {"blixard.db", "blobs", "logs"}


async def test_a_damaged_database_of_a_node_is_told_as_such(tmp_path: Path) -> None:
    (tmp_path / "hiqlite.db").write_bytes(b"x" * 8192)
    assert "cannot be read" in check_database(tmp_path / "hiqlite.db")[0]


async def test_jobs_are_found_when_only_the_page_that_leads_to_them_is_lost(tmp_path: Path) -> None:
    await fill(tmp_path / "data")
    spoil_table(tmp_path / "data" / "blixard.db", "jobs")
    made = await bring_out(tmp_path / "data", tmp_path / "new")
    assert made.jobs == JOBS
    assert made.lost == ["the table jobs has rows that cannot be read"]


async def test_a_job_ends_when_what_it_waits_for_is_lost(tmp_path: Path) -> None:
    data, new = tmp_path / "data", tmp_path / "new"
    await fill(data)
    spec = JobSpec(name="later", payload=CommandPayload(argv=("true",)))
    after = (Dependency(job="job-1"), Dependency(job=f"job-{JOBS - 1}"))
    async with EmbeddedClient(Settings(storage=StorageSettings(data_dir=data))) as client:
        await client.submit_many(SubmitRequest(spec=spec, jobs=[NewJob(id="last", after=after)]))
        await client.submit_many(SubmitRequest(spec=spec, jobs=[NewJob(id="whole", after=after[1:])]))
    with closing(apsw.Connection(str(data / "blixard.db"))) as connection:
        connection.execute("DELETE FROM jobs WHERE id = 'job-1'")
    made = await bring_out(data, new)
    assert [sentence for sentence in made.lost if sentence.startswith("marked 1 job as failed")]
    async with EmbeddedClient(Settings(storage=StorageSettings(data_dir=new))) as client:
        assert [(await client.job(name)).state for name in ("last", "whole")] == ["failed", "blocked"]


@pytest.mark.parametrize(
    "link",
    [
        "INSERT INTO children (parent, child) VALUES (:workflow, :child)",
        "INSERT INTO dependencies (parent, child, condition, attempt) VALUES (:child, :workflow, 'ended', 1)",
    ],
    ids=["child", "wait"],
)
async def test_a_workflow_fails_if_its_child_is_lost(tmp_path, link):
    data, new = tmp_path / "data", tmp_path / "new"
    await fill(data)
    spec = JobSpec(name="flow", payload=FunctionPayload(function="flows:main"), workflow=True)
    async with EmbeddedClient(Settings(storage=StorageSettings(data_dir=data))) as client:
        await client.submit_many(SubmitRequest(spec=spec, jobs=[NewJob(id="broken"), NewJob(id="whole")]))
    with closing(apsw.Connection(str(data / "blixard.db"))) as connection:
        numbers = dict(connection.execute("SELECT id, seq FROM jobs"))
        connection.execute("DELETE FROM jobs WHERE id = 'job-1'")
        for workflow, child in (("broken", "job-1"), ("whole", "job-2")):
            connection.execute(link, {"workflow": numbers[workflow], "child": numbers[child]})
    made = await bring_out(data, new)
    assert made.lost == ["marked 1 job as failed: one of its children was on a corrupt database page"]
    async with EmbeddedClient(Settings(storage=StorageSettings(data_dir=new))) as client:
        assert [(await client.job(name)).state for name in ("broken", "whole")] == ["failed", "pending"]


async def test_sequence_continues_after_a_loss(tmp_path):
    data, new = tmp_path / "data", tmp_path / "new"
    await fill(data)
    spec = JobSpec(name="later", payload=CommandPayload(argv=("true",)))
    jobs = [NewJob(id=name, sequence="k") for name in ("lost", "unplaced", "next", "last")]
    async with EmbeddedClient(Settings(storage=StorageSettings(data_dir=data))) as client:
        await client.submit_many(SubmitRequest(spec=spec, jobs=jobs))
    with closing(apsw.Connection(str(data / "blixard.db"))) as connection:
        connection.execute("DELETE FROM jobs WHERE id = 'lost'; DELETE FROM sequence_places WHERE place = 2")
    made = await bring_out(data, new)
    assert "marked 1 job as failed: its place in its sequence was on a corrupt database page" in made.lost
    async with EmbeddedClient(Settings(storage=StorageSettings(data_dir=new))) as client:
        await client.cancel("last")  # This runs the resolver.
        assert [(await client.job(name)).state for name in ("unplaced", "next")] == ["failed", "pending"]


async def test_damage_that_was_met_is_told_by_readiness(tmp_path: Path) -> None:
    await fill(tmp_path)
    spoil_pages(tmp_path / "blixard.db", "jobs", 1, random.Random(2))
    database = SqliteDatabase(tmp_path / "blixard.db")
    await database.open()
    health = StoreHealth(database, None)
    await health.check()
    with pytest.raises(StoreDamaged, match="is corrupt"):
        await database.read(Statement("all", "SELECT * FROM jobs NOT INDEXED"))
    with pytest.raises(StoreDamaged, match="is corrupt"):
        await health.check(max_age=60.0)
    await database.close()


async def test_what_was_lost_with_a_damaged_wal_is_told(tmp_path: Path) -> None:
    data = tmp_path / "data"
    await fill(data)
    with closing(apsw.Connection(str(data / "blixard.db"))) as connection:
        for number in range(3):
            connection.execute("INSERT INTO blob_refs (digest, namespace, owner) VALUES (?, '', 'x')", (f"{number}",))
        copy = tmp_path / "killed"
        shutil.copytree(data, copy)
    log = bytearray((copy / "blixard.db-wal").read_bytes())
    log[100] ^= 1
    (copy / "blixard.db-wal").write_bytes(log)
    made = await bring_out(copy, tmp_path / "new")
    assert [sentence for sentence in made.lost if "later commits are lost" in sentence]


async def test_files_that_cannot_be_read_are_named_and_the_rest_is_brought_out(tmp_path: Path) -> None:
    data = tmp_path / "data"
    await fill(data)
    logs = LocalLogStore(data / "logs")
    for job in ("job-1", "job-2"):
        records = [LogRecord(1, "stdout", b"output")]
        await logs.append([LogAppend(namespace="default", job_id=job, attempt=1, records=records)])
    await logs.close()
    blobs = LocalBlobStore(data / "blobs")
    blob = await blobs.open_path(await blobs.put(b"lost"))
    assert blob is not None
    broken = [blob, logs.get_path(("default", "job-1", 1))]
    for path in broken:
        path.unlink()
        path.symlink_to("/proc/self/mem")  # whoever reads its beginning gets an I/O error
    spoil_pages(data / "blixard.db", "sqlite_sequence", 1, random.Random(1))
    made = await bring_out(data, tmp_path / "new")
    assert made.jobs == JOBS
    assert len(made.lost) == 3
    assert all(any(path.name in sentence for sentence in made.lost) for path in broken)
    assert (await LocalLogStore(tmp_path / "new" / "logs").read("default", "job-2", 1)).entries[0].data == b"output"
    assert await LocalBlobStore(tmp_path / "new" / "blobs").get(hashlib.sha256(b"content").hexdigest()) == b"content"


async def test_a_full_disk_ends_a_rescue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    await fill(tmp_path / "data")

    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("blixard.core.storage.files.temp_blob.write_all", refuse)
    with pytest.raises(StoreFull):
        await bring_out(tmp_path / "data", tmp_path / "new")
    assert not (tmp_path / "new.partial").exists()


async def test_a_database_whose_tables_were_in_a_removed_wal_is_not_taken_for_a_new_one(tmp_path: Path) -> None:
    data, copy = tmp_path / "data", tmp_path / "copy"
    async with EmbeddedClient(Settings(storage=StorageSettings(data_dir=data))) as client:
        await client.put_blob(b"content")
        shutil.copytree(data, copy, ignore=shutil.ignore_patterns("*-wal", "*-shm"))
    assert (copy / "blixard.db").stat().st_size == 4096
    with pytest.raises(StoreUnavailable, match=r"blixard\.db is empty, but .* still exist: blobs"):
        await fill(copy)


async def test_a_program_may_have_logs_and_blobs_of_its_own_in_a_new_data_directory(tmp_path: Path) -> None:
    for name in ("logs/app.log", "logs/2026/12/app.1.log", "blobs/ab/picture"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("theirs")
    await fill(tmp_path)
    (tmp_path / "blixard.db").unlink()
    with pytest.raises(StoreUnavailable, match="related files still exist: blobs\n"):
        await fill(tmp_path)
    shutil.rmtree(tmp_path / "blobs")
    logs = LocalLogStore(tmp_path / "logs")
    await logs.append([LogAppend(namespace="n", job_id="j", attempt=1, records=[LogRecord(1, "stdout", b"x")])])
    await logs.close()
    with pytest.raises(StoreUnavailable, match="related files still exist: logs\n"):
        await fill(tmp_path)


@pytest.mark.release
def test_each_state_of_the_schema_is_known_by_its_tables() -> None:
    migrations = load_migrations(files("blixard.core.storage") / "migrations")
    with closing(apsw.Connection(":memory:")) as connection:
        for count in range(1, len(migrations) + 1):
            migrate(connection, migrations[:count], applied_at=0)
            connection.execute("DELETE FROM schema_migrations WHERE number > 3")
            assert restore_migrations(connection)
            assert is_up_to_date(connection, files("blixard.core.storage") / "migrations") == (count == len(migrations))
        connection.execute("CREATE TABLE newer (id INTEGER)")
        assert not restore_migrations(connection)


async def test_lost_queues_and_shares_are_restored(tmp_path):
    data = tmp_path / "data"
    spec = JobSpec(name="j", payload=CommandPayload(argv=("true",)), queue="mail", share=Share("a"))
    async with EmbeddedClient(Settings(storage=StorageSettings(data_dir=data))) as client:
        await client.submit_many(SubmitRequest(spec=spec, jobs=[NewJob()]))
    for table in ("queues", "shares"):
        spoil_table(data / "blixard.db", table)
    await bring_out(data, tmp_path / "new")
    with closing(apsw.Connection(str(tmp_path / "new" / "blixard.db"))) as connection:
        assert connection.execute("SELECT queue, key FROM share_turns").fetchall() == [("mail", "a")]
