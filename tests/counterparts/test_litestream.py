"""A server loses its disk under load, and is recovered by ``docs/how-to/backup.md``."""

import asyncio
import contextlib
import itertools
import os
import re
import shutil
import subprocess
import sys

import apsw
import pytest

from tests.counterparts import seaweed
from tests.counterparts.install import install
from tests.integration.own_network import own_network
from tests.support.manual import Section
from tests.support.processes import ROOT, Daemon
from tests.support.runbooks import open_site
from tests.waiting import until, until_async

__all__ = ["own_network"]
pytestmark = pytest.mark.timeout(300)

VARIABLES, CONFIG, SERVICE, _ = Section("backup.md", "Replicate with Litestream").blocks
START, FINISH = Section("backup.md", "Recover from a lost disk").blocks
UNIT = (ROOT / "deploy/systemd/blixard-litestream.service").read_text()
JOB_ID = re.compile(r"job_\w{26}")
LOAD = """
import itertools, sys
import blixard

app = blixard.App("load")

@app.job
def show(number, padding):
    print(number)

if __name__ == "__main__":
    for number in itertools.count():
        print(show.submit(number, "large" * 20_000 * (number % 10 == 0)).id, file=sys.stderr, flush=True)
        if number == 20:
            print("under way", flush=True)
"""


@pytest.fixture
def s3(own_network, tmp_path, monkeypatch):
    monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)  # Litestream fails if it is set.
    with subprocess.Popen(
        seaweed.make_command(tmp_path / "s3"), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as process:
        try:
            until(lambda: seaweed.create_bucket([]), "the bucket exists")
            yield seaweed.make_environment("127.0.0.1") | {"AWS_EC2_METADATA_DISABLED": "true"}
        finally:
            process.kill()


class Litestream(Daemon):
    """Sets a host up as the guide says, and stands in for both units' calls of Litestream."""

    def __init__(self, host, s3):
        super().__init__(host.root / "litestream.log")
        self._host = host
        name, url = VARIABLES[0].replace("my-bucket", seaweed.BUCKET).split("=")
        host.unit |= s3 | {name: url}
        host.variables |= s3 | {name: url}
        config = "\n".join([*CONFIG, f"      endpoint: {s3['AWS_ENDPOINT_URL']}"]).replace("my-bucket", seaweed.BUCKET)
        (host.root / "etc/blixard/litestream.yml").write_text(host.locate(config))

    def find_command(self, setting, text):
        command = re.search(f"^{setting}=(.*)", text, re.MULTILINE)[1]
        return command.replace("/usr/bin/litestream", str(install("litestream") / "env/bin/litestream"))

    async def start(self):
        command = self._host.locate(self.find_command("ExecStart", UNIT))
        await self.spawn(["sh", "-c", f"exec {command} >&2"], env=os.environ | self._host.unit)

    async def start_server(self):
        await self._host.run(self.find_command("ExecStartPre", "\n".join(SERVICE)))
        await self._host.start()

    async def list_replicated_jobs(self):
        copy = self._host.home / "replica.db"
        copy.unlink(missing_ok=True)
        command = self.find_command("ExecStartPre", "\n".join(SERVICE))
        await self._host.run(command.replace("-if-db-not-exists", f"-o {copy}"))
        with contextlib.suppress(apsw.SQLError), contextlib.closing(apsw.Connection(str(copy))) as connection:
            return {job for (job,) in connection.execute("SELECT id FROM jobs")}
        return set()


@pytest.mark.sandboxed
async def test_a_lost_disk(s3, tmp_path_factory):
    async with open_site(tmp_path_factory) as site, contextlib.AsyncExitStack() as stack:
        host = await site.add()
        litestream = Litestream(host, s3)
        stack.push_async_callback(litestream.kill)
        await litestream.start()
        await litestream.start_server()
        await host.run_old_job()
        await host.blixard("submit --id waiting --delay 1d -- true")
        key = shutil.copy(host.data_dir / "secret.key", host.home)

        load = Daemon(host.root / "load.log")
        stack.push_async_callback(load.kill)
        (host.home / "load.py").write_text(LOAD)
        await load.spawn([sys.executable, "load.py"], ready="under way", cwd=host.home, env=os.environ | host.unit)
        early = set(JOB_ID.findall(load.log))

        async def has_early_jobs():
            return early <= await litestream.list_replicated_jobs()

        await until_async(has_early_jobs, "the replica has the first jobs")
        await asyncio.gather(host.kill(), litestream.kill(), load.kill())
        shutil.rmtree(host.data_dir)

        host.data_dir.mkdir()
        install_key, *starts = START
        assert starts == ["systemctl start blixard-litestream", "systemctl start blixard"]
        await host.follow([install_key], {"-o blixard": "", "SAVED_KEY": key})
        await litestream.start()
        await litestream.start_server()
        assert "paused" in (await host.attempt("blixard --data-dir /var/lib/blixard status"))[1]
        await host.follow(FINISH)

        acknowledged = JOB_ID.findall(load.log)
        stored = await litestream.list_replicated_jobs()
        kept = list(itertools.takewhile(stored.__contains__, acknowledged))
        assert early <= set(kept) == stored & set(acknowledged)
        await host.blixard(f"wait {kept[0]} {kept[-1]}")
        assert "not in the restored backup" in await host.blixard("logs old 2>&1")
        await site.restart_and_check(has_output=False)

        await host.shut_down()
        code, _, error = await host.attempt("blixard --data-dir /var/lib/blixard compact")
        assert (code != 0, "Litestream" in error) == (True, True)
