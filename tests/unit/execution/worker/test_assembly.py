import threading

from blixard.domain.requirements import Isolation, WorkerType
from blixard.execution.worker.assembly import probe_backends
from blixard.testing.fake_backend import FakeBackend
from tests.waiting import PATIENCE


def test_backends_are_probed_concurrently_and_once_each():
    barrier, probed = threading.Barrier(2, timeout=PATIENCE), []

    class Backend(FakeBackend):
        def info(self):
            barrier.wait()
            probed.append(self)
            return super().info()

    process, wasm = Backend(), Backend()
    probe_backends(
        {
            WorkerType.PROCESS: {Isolation.STANDARD: process},
            WorkerType.WASM: {Isolation.MINIMAL: wasm, Isolation.STANDARD: wasm},
        }
    )
    assert sorted(probed, key=id) == sorted([process, wasm], key=id)
