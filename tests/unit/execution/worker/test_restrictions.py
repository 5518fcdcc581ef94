"""A worker applies its own minimum isolation, and its namespace's restrictions if it can open the server's data."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec
import pytest

from blixard.core.services.guards.store_id import DATABASE, find_standalone_id
from blixard.domain.requirements import Isolation, WorkerType, check_may_run_apps
from blixard.errors import ConfigError
from blixard.execution.worker.restrictions import can_open, drop_weaker_backends
from blixard.protocol.workers import StoreLocation
from blixard.testing.fake_backend import FakeBackend


def make_store(directory: Path) -> StoreLocation:
    directory.mkdir()
    (directory / DATABASE).touch()
    return StoreLocation(str(directory), find_standalone_id(directory))


def test_the_store_is_found_at_the_servers_path_or_in_the_workers_directory(tmp_path: Path) -> None:
    store = make_store(tmp_path / "server")
    assert can_open(store, tmp_path / "worker")
    assert can_open(msgspec.structs.replace(store, id=None), None)
    assert can_open(msgspec.structs.replace(store, path=str(tmp_path / "elsewhere")), tmp_path / "server")


def test_another_hosts_directory_at_the_same_path_is_not_the_servers(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    store = make_store(directory)
    shutil.rmtree(directory)
    assert not can_open(store, directory)
    directory.mkdir()
    assert not can_open(store, directory), "a container's own volume"
    directory.rmdir()
    make_store(directory)
    assert not can_open(store, directory), "the store of another server"


def test_a_minimum_leaves_only_the_stronger_backends() -> None:
    backends = {(WorkerType.PROCESS, level): FakeBackend() for level in (Isolation.MINIMAL, Isolation.STANDARD)}
    assert drop_weaker_backends(backends, Isolation.MINIMAL) == backends
    assert list(drop_weaker_backends(backends, Isolation.STANDARD)) == [(WorkerType.PROCESS, Isolation.STANDARD)]
    with pytest.raises(ConfigError, match="minimum_isolation is maximum"):
        drop_weaker_backends(backends, Isolation.MAXIMUM)


def test_an_app_needs_the_lowest_minimum() -> None:
    check_may_run_apps(Isolation.MINIMAL)
    with pytest.raises(ConfigError, match="without a sandbox"):
        check_may_run_apps(Isolation.STANDARD)
