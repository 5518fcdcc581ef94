"""Local sandboxes in a backup, while their rows and files change."""

import datetime as dt
import functools
import shutil
from contextlib import closing

import apsw
import msgspec
import pytest

from blixard.core.storage.files.blobs import LocalBlobStore
from blixard.core.storage.recovery.backup import count_encrypted, make_backup, restore_backup, verify_backup
from blixard.core.storage.sealing import KeyRing
from blixard.core.storage.sqlite.commits import omit_local_sandboxes
from blixard.domain.identifiers.ids import new_id
from blixard.errors import ConfigError
from blixard.protocol.boxes import CreateSandboxRequest
from blixard.sandboxes import backup
from blixard.sandboxes.fleet.checkpoints import Checkpoints, zstd
from blixard.sandboxes.fleet.placement import LOCAL
from blixard.sandboxes.fleet.rows import SandboxRow, decode_row
from tests.migrated_store import copy_migrated_store

RING = KeyRing([bytes(32)])


class Store:
    """A data directory with one running sandbox."""

    def __init__(self, directory):
        self.root = directory
        self.database = copy_migrated_store(directory / "data/blixard.db")
        self.row = SandboxRow.new("default", CreateSandboxRequest(id=new_id("box"), name="thesis"), LOCAL)
        self.row.begin_run(None, LOCAL, "job", dt.datetime(2020, 1, 1, tzinfo=dt.UTC))
        self.box = directory / "data/boxes" / self.row.id
        (self.box / "work").mkdir(parents=True)
        (self.box / "work/notes").write_text("marker")
        self.save()

    def save(self):
        values = self.row.id, self.row.record.ended_at is not None, msgspec.json.encode(self.row).decode()
        with closing(apsw.Connection(str(self.database))) as connection:
            connection.execute(
                "REPLACE INTO sandboxes (id, namespace, holder, session, is_ended, version, body) "
                "VALUES (?, 'default', '(local)', '(local)', ?, 0, ?)",
                values,
            )

    def give_secret(self):
        self.row.record.asked = msgspec.structs.replace(self.row.record.asked, secrets=("TOKEN",))
        self.save()

    async def back_up(self, name="backup", earlier=None, load_keys=lambda: RING, source="data"):
        data = self.root / source
        save = functools.partial(backup.save_sandboxes, data / "boxes", load_keys)
        arguments = data / "blixard.db", LocalBlobStore(data / "blobs"), self.root / name, earlier
        return await make_backup(*arguments, now=1, version="1", save_sandboxes=save)

    def read(self, column, name="backup"):
        with closing(apsw.Connection(str(self.root / name / "blixard.db"))) as connection:
            return connection.execute(f"SELECT {column} FROM sandboxes").get

    async def unpack(self, name="backup"):
        sealed = self.read("key", name)
        key = sealed and RING.open(sealed, f"sandbox:{self.row.id}")
        checkpoints = Checkpoints(None, LocalBlobStore(self.root / name / "blobs").get, key)
        await checkpoints.restore(self.root / "unpacked", decode_row(self.read("body", name)).backup.manifest)
        return self.root / "unpacked"

    def count_plain_blobs(self):
        count = 0
        for path in self.root.glob("backup/blobs/??/*"):
            count += path.read_bytes().startswith(zstd.compress(b"")[:4])
        return count


@pytest.fixture
def store(tmp_path):
    return Store(tmp_path)


@pytest.fixture
def meanwhile(monkeypatch):
    """Return a function that schedules a call for when a sandbox's first directory has been listed."""
    calls = []
    read = backup.read_files

    def read_and_call(*arguments):
        for entry, pieces in read(*arguments):
            if b"/" in entry.path and calls:
                calls.pop()()
            yield entry, pieces

    monkeypatch.setattr(backup, "read_files", read_and_call)
    return calls.append


async def test_a_running_sandbox_is_restored_as_paused_and_not_expired(store):
    (store.box / "door").mkdir()
    made = await store.back_up(load_keys=lambda: 1 / 0)
    assert (made.sandboxes, made.is_complete) == (1, True)
    assert store.count_plain_blobs() == 2
    await restore_backup(store.root / "backup", store.root / "restored")
    row = decode_row(store.read("body", "restored"))
    assert (row.session, store.read("session", "restored"), row.is_local) == (None, None, True)
    assert not row.is_expired(dt.datetime.now(dt.UTC))
    unpacked = await store.unpack("restored")
    assert [path.name for path in unpacked.iterdir()] == ["work"]
    assert (unpacked / "work/notes").read_text() == "marker"


@pytest.mark.parametrize("when", ["earlier", "now", "during the backup"])
async def test_a_sandbox_that_has_had_a_secret_is_encrypted(store, meanwhile, when):
    if when == "earlier":
        store.row.record.had_secrets = True
        store.save()
    elif when == "now":
        store.give_secret()
    else:
        meanwhile(store.give_secret)
    assert (await store.back_up()).is_complete
    assert store.count_plain_blobs() == 0
    assert count_encrypted(store.root / "backup/blixard.db") == {"sandboxes": 1}
    assert decode_row(store.read("body")).record.may_hold_secrets
    assert (await store.unpack() / "work/notes").read_text() == "marker"


async def test_encrypted_files_are_shared(store):
    store.give_secret()
    await store.back_up()
    await store.back_up("second", store.root / "backup")
    assert [path.stat().st_nlink for path in store.root.glob("second/blobs/??/*")] == [2, 2]


async def test_without_the_key_the_rest_is_backed_up(store):
    def refuse():
        raise ConfigError("the key is missing")

    store.give_secret()
    made = await store.back_up(load_keys=refuse)
    assert made.unsaved == [
        "sandbox thesis in namespace default was not backed up: it has had secrets, and the key is missing"
    ]
    assert (made.is_complete, made.blobs, store.read("body")) == (False, [], None)
    assert len(await verify_backup(store.root / "backup")) == 1
    assert (await restore_backup(store.root / "backup", store.root / "restored")).unsaved == made.unsaved


async def test_an_unused_restored_sandbox_is_backed_up_without_the_key(store):
    store.give_secret()
    await store.back_up()
    await restore_backup(store.root / "backup", store.root / "restored")
    assert (await store.back_up("second", load_keys=lambda: 1 / 0, source="restored")).is_complete
    assert (await store.unpack("second") / "work/notes").read_text() == "marker"


async def test_a_cluster_takes_a_restored_sandbox_as_a_checkpoint(store):
    await store.back_up()
    files = decode_row(store.read("body")).backup
    with closing(apsw.Connection(str(store.root / "backup/blixard.db"))) as connection:
        omit_local_sandboxes(connection)
    row = decode_row(store.read("body"))
    assert (row.checkpoint, row.backup, row.is_pinned, store.read("holder")) == (files, None, False, "")


async def test_files_may_vanish_or_become_links(store, meanwhile):
    for name in ("private/key", "data/boxes/{}/work/a/file", "data/boxes/{}/work/b/file"):
        (path := store.root / name.format(store.row.id)).parent.mkdir()
        path.touch()

    def change():
        shutil.rmtree(store.box / "work/a")
        shutil.rmtree(store.box / "work/b")
        (store.box / "work/b").symlink_to(store.root / "private")

    meanwhile(change)
    assert (await store.back_up()).is_complete
    work = await store.unpack() / "work"
    assert sorted(path.name for path in work.iterdir()) == ["b", "notes"]
    assert (work / "b").is_symlink()


async def test_a_sandbox_that_is_deleted_meanwhile_is_omitted(store, meanwhile):
    def delete():
        store.row.end("on request", dt.datetime.now(dt.UTC), is_requested=True)
        store.save()
        shutil.rmtree(store.box)

    meanwhile(delete)
    made = await store.back_up()
    assert (made.is_complete, made.sandboxes, list(store.root.glob("backup/blobs/??/*"))) == (True, 0, [])


async def test_a_passing_error_is_retried(store, meanwhile):
    def refuse():
        raise PermissionError

    meanwhile(refuse)
    assert (await store.back_up()).sandboxes == 1


async def test_lost_unknown_and_unrestorable_sandboxes_are_reported(store, monkeypatch):
    monkeypatch.setattr(backup, "MAX_PATH_BYTES", 5)
    assert "too long a path" in (await store.back_up()).unsaved[0]
    other = store.box.rename(store.box.with_name(new_id("box")))
    (other / "record.json").write_bytes(msgspec.json.encode(store.row.record))
    unknown, lost = (await store.back_up("second")).unsaved
    assert "does not know it" in unknown
    assert f"{store.box} is missing; put it back, or run `blixard sandbox delete thesis`" in lost


@pytest.mark.parametrize("resumes", [False, True])
async def test_memory_is_kept_only_with_its_disk(store, meanwhile, resumes):
    store.row.record.compatibility = "this host"
    store.save()
    (store.box / "vm").mkdir()
    for name in ("programs", "state.ext4"):
        (store.box / "vm" / name).write_text(name)
    if resumes:
        meanwhile(lambda: (store.box / "vm/programs").write_text("after another run"))
    assert (await store.back_up()).is_complete
    assert (await store.unpack() / "vm/programs").exists() != resumes
    assert bool(decode_row(store.read("body")).record.compatibility) != resumes
