"""A directory setting points at a directory with other content, or at a copy of a directory that is in use."""

import json
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from blixard.cli.local_data import IN_DATA
from blixard.cli.own_files import find_strangers
from blixard.execution.vm.hypervisor import orphans
from blixard.execution.vm.owner import OwnerDirectory, clean_up_dead_owners
from blixard.system.locks import FileLock
from tests.support.fleet import connect
from tests.support.stores import run, site
from tests.waiting import until

__all__ = ["site"]
RELEASED = sorted((Path(__file__).parents[2] / "compat").glob("[cd]*.tar.xz"))
USERS_FILES = (
    "blixard.db.bak",
    "blobs/tmp/notes.txt",
    "images/site/removed-logos/old.png",
    "images/site/staging/logo.png",
    "logs/2026/01/access.log",
    "logs/app.log",
    "probe",
    "scratch/home_page.lock",
    "scratch/home_page/index.html",
    "sessions/cart.lock",
    "tls/site.key",
    "vm/images/parts/wheel.png",
)


def plant(directory, names):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text("mine")
        os.utime(directory / name, (0, 0))


def test_sweeps_leave_a_users_files(site, tmp_path):
    data = tmp_path / "project"
    plant(data, [*USERS_FILES, "sessions/session_dead.lock"])
    server = site.start("project", "serve", "--port", "0", ready="opened session", env={})
    with connect("http://localhost", socket=data / "server.sock") as client:
        client.health()
    until(lambda: not (data / "sessions/session_dead.lock").exists())
    for command in (("prune", "--unused"), ("image", "prune")):
        assert run(data, *command).returncode == 0
    server.stop()
    assert [name for name in USERS_FILES if not (data / name).exists()] == []


def test_uninstall_leaves_a_users_files(tmp_path, monkeypatch):
    for variable in ("BLIXARD_CACHE", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(variable, str(tmp_path / "unused"))
    data = tmp_path / "project"
    assert run(data, "run", "--", "echo", "hello").returncode == 0
    names = ["blixard.db.bak", "blobs/a.bin", "logs/2026/01/access.log", "logs/app.log", "tls/site.key", "vm/win.img"]
    plant(data, names)
    refused = run(data, "uninstall", "--yes", "--json")
    assert refused.returncode == 1
    assert json.loads(refused.stdout)["places"][0]["strangers"] == names
    for name in names:
        (data / name).unlink()
    assert run(data, "uninstall", "--yes").returncode == 0
    assert not list(data.iterdir())


def test_uninstall_knows_a_servers_files(site, tmp_path):
    data = site.serve("server").data_dir
    assert run(data, "backup", "--keep", "1", str(tmp_path / "backups")).returncode == 0
    assert list(find_strangers(data, IN_DATA)) == []


@pytest.mark.parametrize("archive", RELEASED, ids=lambda path: path.name)
@pytest.mark.release
def test_uninstall_knows_released_directories(tmp_path, archive):
    with tarfile.open(archive) as files:
        files.extraction_filter = lambda member, _: member
        files.extractall(tmp_path)
    markers = [*tmp_path.glob("*/blixard.db"), *tmp_path.glob("*/*/cluster.json")]
    assert markers
    for marker in markers:
        assert list(find_strangers(marker.parent, IN_DATA)) == []


def test_the_vm_sweep_kills_only_its_own_orphans(tmp_path):
    owner = OwnerDirectory.create(tmp_path / "original", "")
    machine = FileLock.acquire(owner.path / "vm_1/lock")
    copy = shutil.copytree(tmp_path / "original", tmp_path / "run")
    service = FileLock.acquire(copy / "postgres/main/lock")
    command = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=(machine.fd, service.fd)) as process:
        machine.release()
        service.release()
        assert clean_up_dead_owners(copy, orphans) == 1
    assert process.returncode == 0
    assert service.path.exists()
    assert machine.path.exists()
    owner.remove()


@pytest.mark.release
def test_a_copy_leaves_the_originals_sandbox_running(site, tmp_path):
    original = site.serve("original").data_dir
    assert run(original, "sandbox", "create", "work").returncode == 0
    assert run(original, "sandbox", "exec", "work", "--", "touch", "file", "/dev/shm/running").returncode == 0
    subprocess.run(["cp", "-a", original, tmp_path / "copy"], check=True)
    copy = site.serve("copy").data_dir
    assert run(copy, "sandbox", "delete", "work").returncode == 0
    assert run(copy, "prune", "--unused").returncode == 0
    assert run(original, "sandbox", "exec", "work", "--", "ls", "file", "/dev/shm/running").returncode == 0
