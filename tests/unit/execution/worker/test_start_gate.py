"""A job with ``at_most_once`` starts only after the server has stored its start."""

import msgspec

from blixard.testing.fake_backend import FakeBackend
from tests.unit.execution.worker.fakes import BulkFakeBackend, FakeGateway, command_spec, running

ONCE = msgspec.structs.replace(command_spec(), at_most_once=True)


class WatchingGateway(FakeGateway):
    """Records how many jobs had run when each start arrived, and reports the job ``stale`` as lost."""

    def __init__(self, backend):
        super().__init__(lease_seconds=300.0)
        self.backend = backend
        self.counts = []

    async def sync(self, request):
        self.counts += [len(self.backend.executed) for _ in request.started]
        reply = await super().sync(request)
        stale = [ref for ref in request.holding or () if ref.job_id == "stale"]
        return msgspec.structs.replace(reply, lost=stale)


async def test_each_start_is_stored_first(tmp_path):
    gateway = WatchingGateway(BulkFakeBackend())
    names = [f"job{number}" for number in range(30)]
    async with running(tmp_path, gateway, gateway.backend):
        gateway.submit(*names, spec=ONCE)
        await gateway.until_ended(*names)
    assert set(gateway.counts) == set(range(30))


async def test_a_stale_start_does_not_run(tmp_path):
    gateway = WatchingGateway(FakeBackend())
    async with running(tmp_path, gateway, gateway.backend):
        gateway.submit("stale", "next", spec=ONCE)
        await gateway.until_ended("next")
    assert [each.ref.job_id for each in gateway.backend.executed] == ["next"]
