"""A restored or copied store, with the clients and workers of its original."""

import asyncio
import json
import shutil
import sys

import httpx
import pytest

from tests.conformance.services.receiver import Receiver
from tests.support import own_user, previous_release
from tests.support.manual import Section
from tests.support.runbooks import DATA_DIR, open_site
from tests.waiting import PATIENCE, until_async

STEPS = """
import pathlib, time
import blixard

def record(home, name):
    with pathlib.Path(home, "steps").open("a") as file:
        file.write(name)

def run(home):
    for name in "abc":
        blixard.current_job().step(name, record, home, name)
        pathlib.Path(home, f"{name}.stored").touch()
        while name != "c" and not pathlib.Path(home, f"{name}.go").exists():
            time.sleep(0.02)
"""
RELAY = """
import asyncio, sys
import blixard
from blixard.sdk.installed import outbox

app = blixard.App("shop", installed=True)
ROW = (
    '{"spec":{"name":"shop.echo","payload":{"kind":"function","function":"shop:echo"},'
    '"requirements":{"isolation":"minimal","app":"shop"}},"jobs":[{"id":"row"}]}'
)

class Table:
    rows = [("row", ROW)]
    async def read(self, limit):
        return self.rows
    async def delete(self, ids):
        self.rows = []
        print("deleted")
    async def set_error(self, job, error):
        self.rows = []
        print("rejected")

if sys.argv[1:]:
    app.client.submit_graph(outbox.GraphRequest(requests=[outbox.decode_request(ROW)]))
else:
    asyncio.run(outbox.flush(app, Table()))
"""


@pytest.fixture
async def site(tmp_path_factory):
    async with open_site(tmp_path_factory) as site:
        yield site


@pytest.fixture
def url(port):
    return f"http://127.0.0.1:{port}"


@pytest.fixture
async def host(site, port):
    host = await site.add()
    host.unit["BLIXARD_SERVER__PORT"] = str(port)
    host.variables[DATA_DIR] = str(host.data_dir)
    return host


async def restore(host):
    """Replace the service's store with the backup `monday`, and return the summary."""
    await host.kill()
    host.unit[DATA_DIR] = host.variables[DATA_DIR] = str(host.home / "new")
    summary = await host.run("blixard restore monday --json")
    await host.start()
    return json.loads(summary)


async def test_a_follower_and_a_running_job_notice_a_restore(site, host, url):
    host.unit["BLIXARD_LEASES__DURATION"] = "300"
    await host.start()
    worker = await site.add()
    await worker.start(f"blixard --server {url} worker --label remote=yes")
    (host.home / "steps.py").write_text(STEPS)
    await host.run(f"blixard submit --id steps --isolation minimal --label remote=yes steps.py:run {host.home}")
    await until_async((host.home / "a.stored").exists, "step a is stored")
    await host.run("blixard backup monday && touch a.go && blixard submit --id undone --delay 1h -- true")
    await until_async((host.home / "b.stored").exists, "step b is stored")
    follower = await site.add()
    await follower.start(f"blixard --server {url} events -f --job undone --after 0")
    await asyncio.wait_for(follower.process.stdout.readline(), PATIENCE)

    await restore(host)
    await host.run("blixard store resume")
    await until_async(lambda: (host.home / "steps").read_text() == "abb", "the job restarts from the backup's state")
    await host.run("touch b.go && blixard wait steps")
    assert (host.home / "steps").read_text() == "abbc"
    await until_async(lambda: not follower.is_running, "the follower exits")
    assert "was restored from a backup" in follower.log


async def test_review_before_resuming(host, url):
    await host.run("blixard submit --id charge --at-most-once -- true && blixard submit --id wanted -- true")
    leaked = (await host.run("blixard token create leaked --role viewer")).strip()
    await host.run("blixard backup monday")
    summary = await restore(host)
    assert summary["backup_age_seconds"] >= 0
    assert (summary["unfinished_jobs"], summary["at_most_once_jobs"], summary["valid_tokens"]) == (2, 1, 1)
    assert [token["name"] for token in summary["tokens"]] == ["leaked"]
    assert summary["at_most_once"] == [{"namespace": "default", "id": "charge"}]
    async with httpx.AsyncClient(base_url=url, headers={"Authorization": f"Bearer {leaked}"}, timeout=PATIENCE) as http:
        assert 'blixard_troubles{code="store_paused"} 1' in (await http.get("/api/v1/metrics")).text
        assert (await http.post("/api/v1/store/resume")).status_code == 403
        assert "blixard store resume" in await host.run("blixard why wanted")
        assert "blixard store resume" in (await host.attempt("blixard status"))[1]

        token = json.loads(await host.run("blixard token list --json"))[0]["id"]
        await host.follow(*Section("backup.md", "Review before resuming").blocks, {"JOB": "charge", "TOKEN": token})
        assert (await http.get("/api/v1/jobs")).status_code == 401
    await host.run("blixard wait wanted")
    assert json.loads(await host.run("blixard job charge --json"))["attempt"] == 0
    assert "resume_store" in await host.run("blixard audit --json")
    assert host.log.count("The store is paused") == 1


@pytest.mark.parametrize("source", ["directory", pytest.param("backup", marks=pytest.mark.release)])
async def test_staging_copy(host, url, source):
    host.unit["BLIXARD_WEBHOOKS__ALLOW_PRIVATE"] = host.variables["BLIXARD_WEBHOOKS__ALLOW_PRIVATE"] = "true"
    (*exports, from_backup), (in_place,), defuse = Section("backup.md", "Make a staging copy").blocks
    staging = host.locate("/srv/staging")
    async with Receiver() as receiver:
        await host.run(
            f"blixard webhook add {receiver.url} --name live && blixard schedule add live --every 1s -- true"
        )
        await host.run("blixard submit --id charge --at-most-once -- true")
        await host.run(f"cp -a {host.data_dir} /srv/staging" if source == "directory" else "blixard backup monday")
        await host.follow([*exports, in_place if source == "directory" else from_backup])
        host.unit[DATA_DIR] = staging
        await host.start()
        async with own_user.async_client(base_url=url) as http:
            assert "blixard store resume" in (await http.get("/ui/")).text
            assert "charge" in (await http.get("/ui/events")).text
        assert "a server is running" in (await host.attempt(in_place))[2]
        await host.follow(defuse, {"NAME": "live"})
        await host.run("blixard run --id trial -- true")
        assert receiver.messages == []
    jobs = json.loads(await host.run("blixard jobs --json"))
    assert {job["id"]: job["attempt"] for job in jobs} == {"charge": 0, "trial": 1}


async def test_relays_keep_their_rows(host, url):
    (host.home / "relay.py").write_text(RELAY)
    await host.run("blixard submit -- true && blixard backup monday")
    await restore(host)
    host.variables["BLIXARD_SERVER"] = url
    for python in (sys.executable, previous_release.python()):
        _, printed, error = await host.attempt(f"{python} relay.py")
        assert (printed, "the store is paused" in error) == ("", True), error
    await host.run("python relay.py direct && blixard store resume")
    assert await host.run("python relay.py") == "deleted\n"


@pytest.mark.release
async def test_restore_drill(site, host):
    await host.start()
    await host.run_old_job()
    await host.run("blixard backup monday")
    await host.follow(*Section("backup.md", "Run a restore drill").blocks, {"SAVED_KEY": host.data_dir / "secret.key"})
    await site.restart_and_check()


@pytest.mark.release
async def test_a_release_without_pauses_opens_only_an_unpaused_restore(host):
    old = previous_release.blixard("0.6.0")
    await host.run(f"{old} submit --id before -- true && {old} backup sunday && {old} wait before")
    await host.run(f"{old} backup monday && blixard --data-dir paused restore sunday")
    assert "newer Blixard" in (await host.attempt(f"{old} --data-dir paused wait before"))[2]
    shutil.rmtree(host.data_dir)
    await host.run(f"blixard restore monday && {old} wait before")
    assert await host.run(f"{old} events") == await host.run("blixard events")


@pytest.mark.release
@pytest.mark.cluster
@pytest.mark.parametrize("source", ["backup", "copy"])
async def test_a_hold_survives_cluster_init_and_a_failover(site, source):
    first, second, third = [await site.add() for _ in range(3)]
    await first.run("blixard --data-dir old submit --id held -- true && blixard --data-dir old backup monday")
    await first.run(
        f"cp -a old/. {first.data_dir}" if source == "copy" else f"blixard --data-dir {first.data_dir} restore monday"
    )
    await site.create_cluster([first, second, third], f"--from {first.data_dir}")
    await first.shut_down()
    assert "the store is paused" in await second.blixard("why held")
    await third.blixard("store resume")
    await second.blixard("wait held")
    events = await second.blixard("events")
    assert [line.split("\t")[2] for line in events.splitlines()] == ["submitted", "claimed", "started", "completed"]
