"""Runs each test in every deployment, at every isolation level."""

import functools
import os
from unittest import mock

import pytest

from blixard import Client, Sandbox, open_client
from tests.support.fleet import clustered_fleet, served_fleet
from tests.support.microvm import vm_variables

CASES = [
    pytest.param(("embedded", "standard"), id="embedded"),
    pytest.param(("worker", "standard"), id="worker"),
    pytest.param(("cluster", "standard"), id="cluster", marks=pytest.mark.cluster),
    pytest.param(("embedded", "maximum"), id="embedded-vm", marks=[pytest.mark.vm, pytest.mark.release]),
    pytest.param(("worker", "maximum"), id="worker-vm", marks=[pytest.mark.vm, pytest.mark.release]),
    pytest.param(("cluster", "maximum"), id="cluster-vm", marks=[pytest.mark.cluster, pytest.mark.release]),
]
"""Pairs of a deployment and an isolation level. They are listed singly, because a test can have only one tier."""


@pytest.fixture(scope="module", params=CASES)
def case(request):
    return request.param


@pytest.fixture(scope="module")
def isolation(case):
    return case[1]


@pytest.fixture(scope="module")
def deployment(case, tmp_path_factory):
    """A client, and a function that pauses a sandbox and, where possible, resumes it on another worker."""
    directory = tmp_path_factory.mktemp(case[0])
    env = vm_variables(directory / "vm") if case[1] == "maximum" else {}
    if case[0] == "embedded":
        with mock.patch.dict(os.environ, env), Client(lambda: open_client(data_dir=directory / "data")) as client:
            yield client, lambda box: box.pause()
        return
    with (served_fleet if case[0] == "worker" else clustered_fleet)(directory) as fleet:
        # In a cluster, the client uses the first node, so every call passes through a second one.
        for name in ("one", "two"):
            fleet.add_worker(name, url=fleet.url.rpartition(",")[2], env=env)
        yield fleet.client, fleet.move
        assert not [worker.log for worker in fleet.workers if "Traceback" in worker.log]


@pytest.fixture
def client(deployment):
    yield deployment[0]
    for view in Sandbox.list(client=deployment[0]):
        deployment[0].sandboxes.end(view.id)


@pytest.fixture
def move(deployment):
    return deployment[1]


@pytest.fixture
def create(client, isolation):
    return functools.partial(Sandbox.create, client=client, isolation=isolation)
