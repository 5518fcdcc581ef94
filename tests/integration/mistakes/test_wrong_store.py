"""A server starts on an unmounted volume, a copy or a restored backup."""

import asyncio
import contextlib
import json
import shutil
from unittest import mock

import httpx
import pytest

from blixard import App
from blixard.domain.lease import SyncRequest
from blixard.domain.requirements import Isolation, WorkerType
from blixard.domain.worker import Registration, WorkerOffer
from blixard.errors import SessionExpired, Unauthenticated, Unavailable
from blixard.execution.worker.gateways.backoff import Backoff
from blixard.execution.worker.gateways.http_gateway import HttpGateway
from blixard.sdk.installed import outbox
from tests.integration.serve_rig import running
from tests.ports import hold_ports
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
        for command in (("serve", "--port", "0"), ("prune",), ("backup", tmp_path / "backup")):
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


@pytest.mark.release
def test_a_rejected_token_names_the_empty_store(site):
    server = site.serve("server")
    unmount(server)
    del server.env["BLIXARD_SERVER__DECLARED_TOKENS"]
    server.start()
    with connect(server.url, token=site.token) as client, pytest.raises(Unauthenticated) as refused:
        client.stats()
    assert "new or empty store" in refused.value.hint


def test_running_processes_keep_to_their_origin(site, tmp_path):
    server = site.serve("server")
    worker = site.work("worker", server.url)
    spec = {"name": "echo", "payload": {"kind": "function", "function": "shop:echo"}}
    request = {"spec": spec | {"requirements": {"isolation": "minimal", "app": "shop"}}, "jobs": [{"id": "row"}]}
    rows = [("row", json.dumps(request))]
    table = mock.AsyncMock(read=mock.AsyncMock(side_effect=[rows, rows, []]))
    with connect(server.url, token=site.token) as client:
        app = App("shop", client=client)
        assert len(client.workers()) == 1
        assert run(server.data_dir, "backup", tmp_path / "backup").returncode == 0
        unmount(server)
        server.start()
        for call in (client.stats, lambda: client.put_blob(b"lost"), lambda: asyncio.run(outbox.flush(app, table))):
            with pytest.raises(Unavailable, match="first used"):
                call()
        assert (table.delete.called, table.set_error.called) == (False, False)
        until(lambda: "first used" in worker.log)
        with connect(server.url, token=site.token) as newcomer:
            assert (newcomer.workers(), newcomer.jobs().jobs) == ([], [])
        assert "is unrelated" in run(server.data_dir, "status").stdout

        server.stop()
        shutil.rmtree(server.data_dir)
        assert run(server.data_dir, "restore", tmp_path / "backup").returncode == 0
        server.start()
        asyncio.run(outbox.flush(app, table))
        table.delete.assert_awaited_once_with(["row"])
        until(lambda: worker.log.count("opened session") == 2)


@pytest.mark.release
def test_a_workers_sandbox_outlasts_an_empty_store(site, monkeypatch):
    monkeypatch.setenv("BLIXARD_SANDBOX__LOCAL", "false")
    server = site.serve("server")
    store_id = read_store_id(server.data_dir)
    options = ("--server", server.url, "--sandboxes", "1")
    worker = site.start("worker", "worker", *options, ready="accepting up to", env={"BLIXARD_TOKEN": site.token})
    assert run(server.data_dir, "sandbox", "create", "work", "--keep", "1s").returncode == 0
    assert run(server.data_dir, "sandbox", "exec", "work", "--", "touch", "unsaved").returncode == 0
    unmount(server)
    worker.stop()  # A running worker would refuse the empty store.
    server.start()
    worker.start()
    until(lambda: f"keeps files of sandbox work for {store_id}" in worker.log)
    assert list(worker.data_dir.glob("worker-boxes/box_*/work/unsaved"))


@pytest.mark.cluster
def test_an_unmounted_node_does_not_become_a_single_server(site, tmp_path):
    with hold_ports() as port:
        assert run(tmp_path / "node", "cluster", "init", "--address", "127.0.0.1", "--port", str(port)).returncode == 0
        node = site.start("node", "serve", "--no-worker", ready="press Ctrl-C", env={})
        cluster_id = read_store_id(node.data_dir)
        unmount(node)
        refused = run(node.data_dir, "serve", "--port", str(port), store_id=cluster_id)
    assert refused.returncode == 2
    assert f"storage.id is {cluster_id}, but {node.data_dir} has no store" in refused.stderr


@pytest.mark.release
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


async def test_a_lost_session_delays_the_next(tmp_path, monkeypatch):
    monkeypatch.setattr(Backoff, "pause", mock.AsyncMock())
    registration = Registration(name="w", offer=WorkerOffer(capabilities={WorkerType.PROCESS: (Isolation.MINIMAL,)}))
    with running(tmp_path / "data") as server:
        async with contextlib.aclosing(HttpGateway(server.url)) as gateway:
            await gateway.register(registration)
            with pytest.raises(SessionExpired):
                await gateway.sync(SyncRequest(session="session_elsewhere", number=1))
            await gateway.register(registration)
    assert Backoff.pause.await_count == 1
