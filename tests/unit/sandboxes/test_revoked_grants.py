"""A sandbox can give up exactly what its namespace has lost."""

import pytest

from blixard.domain.grants import Grants
from blixard.domain.image import Image
from blixard.domain.rules.namespaces import SharedGrants
from blixard.protocol.boxes import CreateSandboxRequest
from blixard.sandboxes.copies import WorkingCopies
from blixard.sandboxes.records import SandboxRecord
from blixard.sandboxes.request import check_permissions, drop_revoked
from tests.unit.sandboxes.fake_job_store import FakeJobStore


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"grants": Grants(read=("/in", "/gone"), places={"/gone": "/data"})}, {"grants": Grants(read=("/in",))}),
        ({"grants": Grants(write=("/in", "/out", "/gone"))}, {"grants": Grants(read=("/in",), write=("/out",))}),
        ({"grants": Grants(hosts=("pip", "a.test:1", "b.test:1"))}, {"grants": Grants(hosts=("pip", "a.test:1"))}),
        ({"grants": Grants(network=True), "image": Image(base="/in")}, {"image": Image(base="/in")}),
        ({"image": Image(base="/gone")}, {}),
        ({"image": Image(hosts=["b.test:1"])}, {}),
    ],
)
async def test_dropping_revoked_grants_lets_the_sandbox_start(tmp_path, before, after):
    store = FakeJobStore()
    record = WorkingCopies(tmp_path).add(SandboxRecord.new("team", CreateSandboxRequest(id="box_1", **before)))
    assert not await store.find_revoked(record)
    store.allowed = SharedGrants(read=("/in",), write=("/out",), hosts=("a.test:1",))
    assert await store.find_revoked(record)
    record.asked = drop_revoked(record.asked, store.allowed)
    check_permissions(record.asked)
    assert record.asked == CreateSandboxRequest(id="box_1", **after)
    assert not await store.find_revoked(record)
