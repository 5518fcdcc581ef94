"""Backups to a URL, and the daily backup."""

import json
import re
import subprocess

import pytest

from tests.integration.serve_rig import running
from tests.support import own_user
from tests.support.manual import Section
from tests.support.processes import ROOT
from tests.support.runbooks import DATA_DIR, open_site

UNITS = ROOT / "deploy/systemd"


@pytest.fixture
async def host(tmp_path_factory):
    async with open_site(tmp_path_factory) as site:
        host = await site.add()
        host.variables[DATA_DIR] = str(host.data_dir)
        await host.run("blixard submit --id kept --delay 1h -- true")
        yield host


async def test_urls_are_refused(host):
    for command in ("backup", "verify", "restore", "verify --rescue", "cluster init --from"):
        code, _, error = await host.attempt(f"blixard {command} s3://backups/monday")
        assert code == 2
        assert "is a URL" in error
    assert "is a URL" in (await host.attempt("blixard --data-dir s3://data submit -- true"))[2]
    assert not (host.home / "s3:").exists()


async def test_a_directory_named_like_a_url_is_reachable(host):
    await host.run("blixard backup ./s3:/backups/monday")
    _, _, error = await host.attempt("blixard verify s3://backups/monday")
    assert "1 job" in await host.run(f"blixard --data-dir new restore {error.split()[-1]}")
    await host.run("blixard verify s3:/backups/monday")


def test_systemd_accepts_the_timer(tmp_path):
    for unit in UNITS.iterdir():
        (tmp_path / unit.name).write_text(re.sub(r"ExecStart=\S+", "ExecStart=/bin/true", unit.read_text()))
    command = ["systemd-analyze", "verify", *tmp_path.glob("blixard-*")]
    assert subprocess.check_output(command, stderr=subprocess.STDOUT) == b""


@pytest.mark.release
async def test_the_timer_rotates_only_its_own_store(host):
    command = re.search("ExecStart=(.*)", (UNITS / "blixard-backup.service").read_text())[1]

    async def back_up():
        return json.loads(await host.run(command.replace("--keep 7", "--keep 1 --json")))

    first = await back_up()
    volume = host.data_dir.rename(host.root / "unmounted")
    with running(host.data_dir) as server:

        def read_gauge():
            metrics = own_user.get(f"{server.url}/metrics").text
            return float(re.search(r"\nblixard_last_backup_timestamp_seconds (.*)", metrics)[1])

        assert read_gauge() == 0
        assert "backup" not in await host.run("blixard status")
        empty = await back_up()
        assert empty["deleted"] == []
        manifest = json.loads((host.root / empty["backup"] / "manifest.json").read_text())
        assert read_gauge() == manifest["made_at"] / 1e6
    host.variables[DATA_DIR] = str(volume)
    await host.run("blixard compact")
    assert (await back_up())["deleted"] == [first["backup"].rpartition("/")[2]]


@pytest.mark.release
async def test_undo_cancel_all(host):
    await host.run("blixard cancel --all")
    await host.follow(*Section("incidents.md", "Undo a cancellation").blocks)
    assert json.loads(await host.run("blixard job kept --json"))["state"] == "pending"
