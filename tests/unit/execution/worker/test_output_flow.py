"""A job's input and output travel in large requests."""

import asyncio
import os

import pytest

from blixard.core.services.clock import SystemClock
from blixard.core.storage.files.logs import DEFAULT_PAGE_BYTES
from blixard.domain.lease import AttemptRef
from blixard.domain.rules.limits import KIB
from blixard.execution.backends.contract import OutputStream
from blixard.execution.worker.log_shipper import MAX_CALL_BYTES, LogShipper
from blixard.execution.worker.standard_input import open_input
from blixard.system.platforms import IS_LINUX
from tests.unit.execution.worker.fakes import FakeGateway
from tests.waiting import PATIENCE

REF = AttemptRef("default", "a", 1)


async def test_steady_output_fills_its_requests(monkeypatch):
    monkeypatch.setattr("blixard.execution.worker.log_shipper.FLUSH_SECONDS", PATIENCE)
    gateway = FakeGateway()
    gateway.session = "s"
    shipper = LogShipper(gateway, "s", SystemClock(), None)
    run = asyncio.create_task(shipper.run())
    total = 10 * MAX_CALL_BYTES
    for _ in range(total // (64 * KIB)):
        shipper.write(REF, 1, OutputStream.STDOUT, bytes(64 * KIB))
        await asyncio.sleep(0)  # sleep: the shipper runs between two reads of a pipe
    assert gateway.logs[REF], "a full request does not wait"
    await shipper.finish(REF)
    run.cancel()
    assert sum(len(record.data) for batch in gateway.logs[REF] for record in batch.records) == total
    assert len(gateway.logs[REF]) <= 20


@pytest.mark.skipif(not IS_LINUX, reason="macOS sizes its pipes itself")
def test_a_page_of_input_takes_one_write():
    with open_input(FakeGateway(), "s", REF, SystemClock()) as stdin:
        assert os.write(stdin.writing, bytes(DEFAULT_PAGE_BYTES)) == DEFAULT_PAGE_BYTES
