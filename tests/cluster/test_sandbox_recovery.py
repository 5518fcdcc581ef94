"""Sandboxes keep their newest files when a worker's disk or a whole cluster is damaged, stopped or restored."""

import asyncio
import shutil
import subprocess

import pytest

from blixard import Sandbox, errors
from tests.cluster.operator import program
from tests.support.fleet import clustered_fleet
from tests.support.microvm import vm_variables
from tests.waiting import PATIENCE, until

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]
CLEAN_UP_OFTEN = "from blixard.core.services.maintenance import passes\npasses.SANDBOX_CLEANUP_SECONDS = 1\n"


def back_up(directory):
    subprocess.run(["cp", "-a", directory, f"{directory}.backup"], check=True)


def restore(directory):
    shutil.rmtree(directory)
    shutil.move(f"{directory}.backup", directory)


async def stop_all(cluster):
    await asyncio.gather(*(node.stop() for node in cluster.nodes))


def save(box, text):
    box.files.write("file", text)
    box.pause()


@pytest.fixture(params=["standard", "maximum"])
def isolation(request):
    return request.param


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(CLEAN_UP_OFTEN)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with clustered_fleet(tmp_path) as fleet:
        monkeypatch.delenv("PYTHONPATH")
        yield fleet


@pytest.fixture
def add_worker(fleet, isolation, tmp_path):
    def add(name):
        env = vm_variables(tmp_path / f"vm-{name}") if isolation == "maximum" else {}
        return fleet.add_worker(name, "--sandboxes", "2", env=env)

    return add


def test_a_damaged_restored_or_offline_worker_loses_nothing(fleet, add_worker, isolation):
    worker = add_worker("one")
    box = Sandbox.create(client=fleet.client, isolation=isolation)
    save(box, "first")
    worker.stop()
    back_up(worker.copy_of(box).parent)
    damaged = "vm/state.ext4" if isolation == "maximum" else "work/file"
    (worker.copy_of(box) / damaged).write_text("")
    worker.start()
    assert box.files.read("file") == "first"

    save(box, "second")
    worker.stop()
    restore(worker.copy_of(box).parent)
    worker.start()
    assert box.files.read("file") == "second"

    witness = Sandbox.create(client=fleet.client)
    witness.pause()
    box.commands.run("echo third > file; sync file", check=True)
    box.extend(keep=1)
    worker.stop()
    # A maintenance pass counts for at most two of these nodes' short intervals, so a busy host stretches the lease.
    until(lambda: box.info().is_stranded, patience=3 * PATIENCE)
    witness.extend(keep=4)
    until(lambda: witness.info().state == "ended")
    with pytest.raises(errors.Unavailable, match="which is offline"):
        box.resume()
    box.extend(keep=3600)
    worker.start()
    assert box.files.read("file") == "third\n"


def test_a_restored_cluster_gets_the_newer_files(fleet, add_worker, isolation):
    def restart(change):
        fleet.run(stop_all(fleet.cluster))
        for node in fleet.cluster.nodes:
            change(node.data_dir)
        fleet.run(fleet.cluster.start())

    worker = add_worker("one")
    box = Sandbox.create(client=fleet.client, isolation=isolation)
    save(box, "old")
    backed_up = box.info().checkpoint_at
    restart(back_up)
    save(box, "new")
    restart(restore)
    add_worker("two")
    until(lambda: box.info().checkpoint_at > backed_up)
    with fleet.cordoned(worker):
        assert (box.files.read("file"), box.info().worker) == ("new", "two")


def test_a_full_worker_keeps_its_busy_sandbox(fleet, add_worker, isolation):
    add_worker("one")
    busy = Sandbox.create(client=fleet.client, isolation=isolation)
    idle = Sandbox.create(client=fleet.client, isolation=isolation)
    busy.commands.run("nohup yes >/dev/null 2>&1 &")
    idle.commands.run("true")
    Sandbox.create(client=fleet.client)
    assert (busy.info().state, idle.info().state) == ("running", "paused")


def test_stopping_all_nodes_leaves_a_consistent_store(tmp_path):
    with clustered_fleet(tmp_path, worker=True) as fleet:
        nodes = fleet.cluster.nodes
        until(lambda: all("accepting up to" in node.log for node in nodes))
        box = Sandbox.create(client=fleet.client)
        checksum = box.commands.run("head -c 40M /dev/urandom > file; cksum file").stdout
        fleet.run(stop_all(fleet.cluster))
        for node in nodes:
            verified = subprocess.run(program(node.data_dir, "verify"), capture_output=True, text=True, check=False)
            assert verified.returncode == 0, verified.stdout + verified.stderr
        fleet.run(fleet.cluster.start())
        until(lambda: box.info().checkpoint_at)
        assert box.commands.run("cksum file").stdout == checksum
