"""What the commands that work directly on a data directory print."""

import contextlib
from types import SimpleNamespace

import apsw
import pytest

from blixard.cli.commands.system import restore
from blixard.core.cluster.store_lookup import find_store_id
from blixard.core.storage.recovery.backup import read_manifest
from blixard.core.storage.recovery.origin import put_fact
from tests.migrated_store import prepare_data_dir


@pytest.fixture
def data_dir(here, monkeypatch):
    prepare_data_dir(here / "data")
    monkeypatch.setenv("BLIXARD_STORAGE__DATA_DIR", str(here / "data"))
    return here / "data"


@pytest.mark.parametrize("command", ["backup saved", "verify", "compact"])
def test_a_configured_server_needs_a_named_directory(shell, data_dir, monkeypatch, unused_tcp_port, command):
    monkeypatch.setenv("BLIXARD_SERVER", f"http://127.0.0.1:{unused_tcp_port}")
    assert shell.run(*command.replace("saved", "by-setting").split()).code == 0
    monkeypatch.delenv("BLIXARD_STORAGE__DATA_DIR")
    refused = shell.run(*command.split())
    assert (refused.code, "BLIXARD_SERVER selects a server" in refused.err) == (2, True)
    assert shell.run("--data-dir", "data", *command.split()).code == 0


def test_a_restore_beside_a_configured_server_needs_a_named_directory(shell, monkeypatch, unused_tcp_port):
    monkeypatch.setenv("BLIXARD_SERVER", f"http://127.0.0.1:{unused_tcp_port}")
    assert "BLIXARD_SERVER selects a server" in shell.run("restore", "saved").err


def test_config_shows_a_recorded_period(shell, data_dir):
    with contextlib.closing(apsw.Connection(str(data_dir / "blixard.db"))) as connection:
        put_fact(connection, "pruning", {"periods": {"completed_retention": 7 * 86400, "failed_retention": 99 * 86400}})
    lines = [" ".join(line.split()) for line in shell.run("config", "show", "--sources").out.splitlines()]
    assert {'failed_retention = "99d" # recorded by the store', 'completed_retention = "7d" # built-in'} <= set(lines)


def test_restore_omits_steps_that_do_not_apply(shell, data_dir, here):
    shell.run("backup", "saved")
    steps = shell.run("--data-dir", "new", "restore", "saved").err
    assert f"change it to {find_store_id(here / 'new')}" in steps
    unneeded = ("secret.key", "_retention", "blob_url", "token", "resume", "takeover")
    assert [word for word in unneeded if word in steps] == []


def test_restore_prints_an_age_below_a_second(shell, data_dir, here, monkeypatch):
    shell.run("backup", "saved")
    now = read_manifest(here / "saved").made_at / 1e6 + 0.4
    monkeypatch.setattr(restore, "time", SimpleNamespace(time=lambda: now))
    assert "the backup is 400 ms old" in shell.run("--data-dir", "new", "restore", "saved").err


def test_restore_prints_the_remaining_steps(shell, data_dir, here, monkeypatch, unused_tcp_port):
    with contextlib.closing(apsw.Connection(str(data_dir / "blixard.db"))) as connection:
        put_fact(connection, "blob_claim", {})
    shell.run("backup", "saved")
    monkeypatch.setenv("BLIXARD_SERVER", f"http://127.0.0.1:{unused_tcp_port}")
    steps = shell.run("--data-dir", "new store", "restore", "--paused", "saved").err
    for command in ("serve", "store resume", "store takeover"):
        assert f"BLIXARD_SERVER= blixard --data-dir '{here}/new store' {command}\n" in steps
