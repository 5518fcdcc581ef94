"""Files and settings of a data directory go missing, under a real server or while it is stopped."""

import contextlib
import json
import os
import re
import shutil
import sys
import tempfile
from pathlib import Path

import apsw
import pytest

from blixard.config.recorded import read_recorded
from blixard.config.settings import Settings
from blixard.embedded.client import EmbeddedClient
from blixard.errors import ConfigError
from tests.integration import serve_rig
from tests.migrated_store import prepare_data_dir
from tests.support.processes import run
from tests.support.runbooks import DATA_DIR, open_site
from tests.waiting import until_async

release = pytest.mark.release
BLOB_URL = "BLIXARD_STORAGE__BLOB_URL"
RETENTION = "BLIXARD_STORAGE__COMPLETED_RETENTION"
USER = 54321
AGE_JOBS = "UPDATE jobs SET finished_at = finished_at - 40 * 86400000000"
RUN_MAINTENANCE = "blixard run --delay 1s -- true"
"""A delayed job starts only once its worker has run the maintenance passes."""


@pytest.fixture
async def host(tmp_path_factory):
    async with open_site(tmp_path_factory) as site:
        host = await site.add()
        host.unit["BLIXARD_SERVER__PORT"] = host.variables["BLIXARD_SERVER__PORT"] = "0"
        host.variables[DATA_DIR] = host.variables["D"] = str(host.data_dir)
        (host.home / "hello.py").write_text("import words; print(words.HELLO)")
        (host.home / "words.py").write_text("HELLO = 'hello'")
        prepare_data_dir(host.data_dir)
        yield host
        assert "Traceback" not in host.log


def query(data_dir, sql):
    with contextlib.closing(apsw.Connection(str(data_dir / "blixard.db"))) as connection:
        return [row[0] for row in connection.execute(sql)]


def list_jobs(data_dir):
    assert query(data_dir, "PRAGMA integrity_check") == ["ok"]
    return query(data_dir, "SELECT id FROM jobs ORDER BY seq")


async def submit(host, name):
    await host.blixard(f"submit --id {name} --delay 1h -- true")


async def wait_until_stopped(host):
    await until_async(lambda: not host.is_running, "the server stops")
    assert host.process.returncode not in {0, 130}
    assert "while the server was using it" in host.log


async def list_alerts(host):
    async with EmbeddedClient(Settings.model_validate({"storage": {"data_dir": str(host.data_dir)}})) as client:
        return [alert.code for alert in await client.troubles()]


@pytest.mark.parametrize(
    "mistake",
    [
        "rm $D/blixard.db-wal $D/blixard.db-shm",
        pytest.param("rm $D/blixard.db-shm", marks=release),
        pytest.param("cp $D/blixard.db copy && mv copy $D/blixard.db", marks=release),
    ],
)
async def test_server_stops_without_loss(host, mistake):
    await host.start()
    await submit(host, "kept")
    await host.run(mistake)
    await wait_until_stopped(host)
    await host.blixard("verify")
    assert list_jobs(host.data_dir) == ["kept"]


@pytest.mark.parametrize(
    "mistake",
    [
        "rm -r $D && blixard restore backup",
        pytest.param("cp backup/blixard.db $D", marks=release),
        pytest.param("mv backup/blixard.db $D", marks=release),
    ],
)
async def test_restore_under_a_server(host, mistake):
    await host.start(options="--no-worker")  # A worker that is still starting would recreate the directory.
    await submit(host, "old")
    await host.blixard("backup backup")
    await submit(host, "new")
    # The server is frozen, so that it finds the restored files when it stops.
    await host.run(f"kill -STOP {host.process.pid} && {mistake} && kill -CONT {host.process.pid}")
    await wait_until_stopped(host)
    assert list_jobs(host.data_dir) == ["old"]


@release
async def test_directory_renamed_under_a_server(host):
    await host.start(options="--no-worker")  # A worker that is still starting would recreate the directory.
    await submit(host, "kept")
    await host.run("mv $D moved")
    await wait_until_stopped(host)
    await host.run("blixard verify moved")
    assert list_jobs(host.home / "moved") == ["kept"]


async def test_deleted_lock(host):
    await host.start()
    await host.run(f"kill -STOP {host.process.pid} && rm $D/owner.lock")
    with serve_rig.running(host.data_dir) as second:
        await host.run(f"kill -CONT {host.process.pid}")
        await wait_until_stopped(host)
        assert second.socket.exists()
        await submit(host, "kept")
        assert second.process.poll() is None


async def test_wal_deleted_after_a_crash(host):
    await host.start()
    await submit(host, "lost")
    await host.kill()
    code, out, _ = await host.attempt("rm $D/blixard.db-wal $D/blixard.db-shm && blixard verify")
    assert code == 1
    assert "acknowledged writes are lost" in out
    await host.start()
    assert await list_alerts(host) == ["writes_lost"]
    (command,) = re.findall("`(rm .*)`", host.log)
    await host.run(f"cd $D && {command}")
    assert await list_alerts(host) == []


async def test_healthy_procedures_raise_no_alert(host):
    for procedure in ("true", "blixard backup backup", "blixard compact", "mv $D old && cp -a old $D"):
        await host.start()
        await host.run("touch $D/* && blixard run hello.py")
        assert await list_alerts(host) == []
        await host.kill()
        await host.run(procedure)
    await host.blixard("verify")


@pytest.mark.parametrize("isolation", ["standard", pytest.param("minimal", marks=release)])
async def test_cleaned_worker_cache(host, isolation):
    await host.start()
    for cleaner in ("true", "rm -f $D/scratch/*/files/bundles/*/words.py", "rm -rf $D/scratch/*/files $D/worker-cache"):
        assert await host.run(f"{cleaner} && blixard run --isolation {isolation} hello.py") == "hello\n"
        assert list(host.data_dir.glob("scratch/*/files/bundles/*/words.py"))


@pytest.mark.parametrize("is_wrong", [False, pytest.param(True, marks=release)])
async def test_jobs_wait_for_the_key(host, is_wrong):
    await host.blixard("secret set API_KEY <<< desserts")
    await host.run("mv $D/secret.key kept.key")
    if is_wrong:
        await host.run("umask 077 && head -c 32 /dev/urandom | base64 > $D/secret.key")
    await host.start()
    code, out, _ = await host.attempt("blixard verify")
    assert code == 1
    assert "secret.key" in out
    await host.blixard("submit --id waits --secret API_KEY job.py")

    async def is_waiting():
        return "key_missing" in await host.blixard("why waits --json")

    await until_async(is_waiting)
    assert await list_alerts(host) == ["key_missing"]
    assert host.log.count("The encryption key") == 1
    assert (host.data_dir / "secret.key").exists() == is_wrong
    await host.run("mv kept.key $D/secret.key && blixard wait waits")
    assert await list_alerts(host) == []


async def test_verify_only_warns_if_the_key_may_be_external(host):
    await host.run("blixard secret set API_KEY <<< desserts && rm $D/secret.key")
    code, _, err = await host.attempt("blixard verify")
    assert code == 0
    assert "secret.key" in err


async def test_embedded_wait_ends_without_the_key(host):
    await host.run("blixard secret set API_KEY <<< desserts && mv $D/secret.key kept.key")
    await host.blixard("submit --id waits --secret API_KEY job.py")
    _, _, err = await host.attempt("blixard wait waits --timeout 40")
    assert "cannot run here: the encryption key" in err
    await host.run("mv kept.key $D/secret.key && blixard wait waits")


async def test_prune_inherits_the_retention(host):
    host.unit[RETENTION] = "90d"
    await host.start()
    await host.blixard("run --id old -- true")
    await host.shut_down()
    query(host.data_dir, "UPDATE jobs SET finished_at = finished_at - 10 * 86400000000")
    await host.run("blixard prune && blixard backup backup")
    assert list_jobs(host.data_dir) == ["old"]
    assert not (host.home / "backup/server-settings.json").exists()
    await host.run(f"{RETENTION}=7d blixard prune")
    assert list_jobs(host.data_dir) == []


async def test_restored_store_keeps_its_retention(host):
    await host.run(f"{RETENTION}=365d blixard run --id old -- true")
    query(host.data_dir, AGE_JOBS)
    await host.run("blixard backup saved && rm -r $D && blixard restore saved && blixard prune")
    await host.run(RUN_MAINTENANCE)
    assert "retention" not in await host.blixard("status")
    await host.start(options="--no-worker")
    assert "retention" not in await host.blixard("status"), "the server has not begun to shorten the period"
    await host.blixard("prune --unused")
    assert "old" in list_jobs(host.data_dir)


async def test_a_found_file_may_name_only_the_users_own_server(host):
    await host.start(options="--no-worker")
    host.variables["BLIXARD_TOKEN"] = (await host.run("blixard -q token create mine --role editor")).strip()
    url = read_recorded(host.data_dir).url
    await host.run(f"echo \"server.url = '{url}'\" > blixard.toml && blixard submit --id sent -- true")
    code, _, error = await host.attempt(f"{DATA_DIR}=other blixard submit --id refused -- true")
    assert (code, "refusing to use the server" in error) == (2, True)
    assert list_jobs(host.data_dir) == ["sent"]


async def test_short_runs_keep_expired_jobs(host):
    await host.blixard("run --id old -- true")
    query(host.data_dir, AGE_JOBS)
    await host.run(RUN_MAINTENANCE)
    status = await host.blixard("status")
    assert "1 job past the retention" in status
    assert "blixard prune" in status
    assert "retention" not in await host.run("blixard prune && blixard status")


async def test_embedded_programs_warn_of_a_short_retention(host):
    await host.blixard("run -- true")
    host.variables[RETENTION] = "30s"
    _, _, warnings = await host.attempt(RUN_MAINTENANCE)
    assert warnings.count("went from 7 d to 30") == 1


async def test_unmounted_blobs_are_reported(host):
    await host.run("blixard submit --id waits hello.py && mv $D/blobs volume && mkdir $D/blobs")
    await host.start()
    assert "blobs are missing" in host.log
    await host.attempt("blixard wait waits")
    assert "the volume of its blobs/" in await host.blixard("job waits --json")
    await host.run("cp -rT volume $D/blobs && blixard retry waits && blixard wait waits")


async def test_missing_blob_url(host):
    await host.run("mkdir bucket other")
    host.unit[BLOB_URL] = f"file://{host.home}/bucket"
    await host.start()
    await host.blixard("submit --id waits --delay 1h hello.py")
    await host.shut_down()
    mistyped = f"{BLOB_URL}=file://{host.home}/other blixard serve"
    for command in ("blixard serve", "blixard wait waits", "blixard backup backup", mistyped):
        code, _, err = await host.attempt(command)
        assert code == (1 if command.startswith("blixard backup") else 2)
        assert f"{BLOB_URL}={host.unit[BLOB_URL]}" in err
    code, out, _ = await host.attempt("blixard verify --json")
    assert code == 1
    assert f"{BLOB_URL}={host.unit[BLOB_URL]}" in json.loads(out)[0]["problems"][0]
    await host.run("blixard status && blixard token list && blixard submit --id later job.py")
    assert (await host.attempt("blixard run --id refused job.py"))[0] == 2
    assert sorted(list_jobs(host.data_dir)) == ["later", "waits"]
    async with EmbeddedClient(Settings.model_validate({"storage": {"data_dir": str(host.data_dir)}})) as client:
        with pytest.raises(ConfigError, match="blob_url"):
            await client.wait(["later"], wait=30)
    await host.run("cp -rT bucket $D/blobs")
    del host.unit[BLOB_URL]
    await host.start()
    await host.blixard("verify")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change its user")
@pytest.mark.parametrize("command", ["run hello.py", pytest.param("secret set API_KEY <<< desserts", marks=release)])
async def test_root_used_the_directory(host, command):
    with tempfile.TemporaryDirectory() as directory:  # The user cannot enter the parents of tmp_path.
        data_dir = Path(directory)
        shutil.copy(host.data_dir / "blixard.db", data_dir)
        await host.run(f"cd {data_dir} && mkdir -m 700 boxes boxes/.files && touch blixard.db-turn")
        await host.run(f"chown -R {USER} {data_dir} && chown 100000 {data_dir}/boxes/.files")
        await host.run(f"blixard --data-dir {data_dir} {command}")
        _, *serve = serve_rig.command(data_dir)
        code, _, err = await run([sys.executable, "-m", "tests.integration.ordinary_user", str(USER), *serve])
        assert code != 0
        await host.run(re.search("`(chown .*)`", err)[1])
        assert (data_dir / "boxes/.files").stat().st_uid == 100000
        await host.run(f"cd {data_dir} && mkdir -m 700 lost+found && install -m 600 /dev/null notes")
        await host.run(f"chown 0:{USER} {data_dir} && chmod 770 {data_dir}")
        with serve_rig.running(data_dir, uid=USER) as server:
            assert server.socket.exists()
