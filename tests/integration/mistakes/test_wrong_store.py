"""A server starts on an unmounted volume, a copy or a restored backup."""

import shutil

import httpx
import pytest

from blixard.errors import Unavailable
from tests.support.fleet import connect
from tests.support.stores import read_store_id, run, site
from tests.waiting import PATIENCE, until

__all__ = ["site"]


def unmount(server):
    server.stop()
    return server.data_dir.rename(server.data_dir.with_name("volume"))


def test_a_server_refuses_another_directory(tmp_path):
    store_id = read_store_id(tmp_path / "data")
    shutil.copytree(tmp_path / "data", tmp_path / "copy")
    for name in ("empty", "copy"):
        for command in (("serve", "--port", "0"), ("prune",)):
            refused = run(tmp_path / name, *command, store_id=store_id)
            assert refused.returncode == 2
            assert f"storage.id is {store_id}" in refused.stderr
    assert not (tmp_path / "empty").exists()

    assert run(tmp_path / "data", "compact").returncode == 0
    renamed = (tmp_path / "data").rename(tmp_path / "renamed")
    assert f"store ID {store_id}" in run(renamed, "status", store_id=store_id).stdout


def test_a_worker_waits_for_its_store(site):
    server = site.serve("server")
    store_id = read_store_id(server.data_dir)
    worker = site.work("worker", server.url, store_id)
    volume = unmount(server)
    server.start()
    assert server.log.count("created a new, empty store") == 2
    refusal = f"storage.id is {store_id}, but the server has {read_store_id(server.data_dir)}"
    until(lambda: f"cannot register; retrying indefinitely: {refusal}" in worker.log)
    with connect(server.url, token=site.token) as client:
        assert client.workers() == []
    with connect(server.url, token=site.token, store_id=store_id) as client, pytest.raises(Unavailable, match=refusal):
        client.stats()

    alert = f"expects {store_id}"
    assert alert in run(server.data_dir, "status").stdout
    assert server.log.count(alert) == 1
    with httpx.Client(headers={"Authorization": f"Bearer {site.token}"}, trust_env=False, timeout=PATIENCE) as http:
        assert 'code="wrong_store"' in http.get(f"{server.url}/metrics").text
        assert alert in http.get(f"{server.url}/ui/").text

    server.stop()
    shutil.rmtree(server.data_dir)
    volume.rename(server.data_dir)
    sessions = worker.log.count("opened session")
    server.env["BLIXARD_STORAGE__ID"] = store_id
    server.start()
    until(lambda: worker.log.count("opened session") > sessions)
    assert server.log.count("created a new, empty store") == 2


def test_a_rejected_token_names_the_empty_store(site):
    server = site.serve("server")
    worker = site.work("worker", server.url)
    unmount(server)
    del server.env["BLIXARD_SERVER__DECLARED_TOKENS"]
    server.start()
    assert worker.process.wait(PATIENCE) == 2
    assert "new or empty store" in worker.log


def test_a_worker_follows_a_restore(site, tmp_path):
    server = site.serve("server")
    before = read_store_id(server.data_dir)
    assert run(server.data_dir, "backup", tmp_path / "backup").returncode == 0
    assert not list((tmp_path / "backup").rglob("store.id"))
    worker = site.work("worker", server.url)
    server.stop()
    shutil.rmtree(server.data_dir)
    assert run(server.data_dir, "restore", tmp_path / "backup").returncode == 0
    server.start()
    assert run(server.data_dir, "run", "--isolation", "minimal", "--", "echo", "done").stdout == "done\n"
    assert f"changed from {before} to {read_store_id(server.data_dir)}" in worker.log
