"""What a control plane remembers of classes and specs, while others of its calls forget it or read it anew."""

from __future__ import annotations

from collections.abc import Iterable
from unittest.mock import AsyncMock

import msgspec

from blixard.core.services.dispatch.placement import MAX_IDLE_LANES, SPEC_CACHE_TTL, PlacementService
from blixard.core.storage.repositories.placement import ClaimRules, Lane
from blixard.domain.requirements import Isolation, WorkerType
from blixard.domain.rules.placement import FreeCapacity, PlacementClass
from blixard.domain.spec import encode_spec
from blixard.domain.worker import WorkerOffer
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, make_spec

NEEDS = PlacementClass(
    id=1,
    namespace=NAMESPACE,
    queue="default",
    worker_type=WorkerType.PROCESS,
    isolation=Isolation.MINIMAL,
    labels={},
    cpus=0,
    memory_mb=0,
    submitter="",
    is_open=True,
)
OFFER = WorkerOffer(capabilities={WorkerType.PROCESS: (Isolation.MINIMAL,)})
ROOM = FreeCapacity(cpus=1, memory_mb=1024)


async def test_limit_added_while_a_lane_loads():
    repository = AsyncMock()
    repository.get_claim_rules.return_value = ClaimRules()
    repository.list_due_lanes.return_value = {1: 0}
    service = PlacementService(repository, FakeClock())
    limited = Lane(1, has_keys=False, needs=msgspec.structs.replace(NEEDS, is_limited=True))

    async def read_before_the_limit(_):
        repository.find_lanes = AsyncMock(return_value=[limited])
        service.invalidate()
        return [Lane(1, has_keys=False, needs=NEEDS)]

    repository.find_lanes = read_before_the_limit
    assert await service.list_due_lanes() == [(limited, 0)]


async def test_idle_lanes_are_evicted():
    repository = AsyncMock()
    repository.get_claim_rules.return_value = ClaimRules()
    service = PlacementService(repository, FakeClock())
    for lane in range(MAX_IDLE_LANES + 10):
        repository.list_due_lanes.return_value = {lane: 0}
        repository.find_lanes.return_value = [Lane(lane, has_keys=False, needs=NEEDS)]
        await service.list_due_lanes()
    assert len(service.match_lanes(NAMESPACE, OFFER, ROOM)) == MAX_IDLE_LANES + 1


async def test_old_specs_are_freed():
    repository = AsyncMock()
    repository.get_claim_rules.return_value = ClaimRules()
    repository.list_due_lanes.return_value = {}
    repository.find_specs.return_value = {1: encode_spec(make_spec())}
    clock = FakeClock()
    service = PlacementService(repository, clock)
    await service.store(NAMESPACE, make_spec(), "", is_capped=False)
    await service.get_specs([1])
    for cached in (1, 0):
        clock.advance(SPEC_CACHE_TTL / 2)
        await service.list_due_lanes()
        assert len(service._specs) == len(service._bodies) == cached


async def test_specs_are_found_although_another_call_forgets_them_meanwhile() -> None:
    repository = AsyncMock()
    service = PlacementService(repository, FakeClock())
    body = encode_spec(make_spec())

    async def read(ids: Iterable[int]) -> dict[int, str]:
        service._bodies.clear()
        return dict.fromkeys(ids, body)

    repository.find_specs = read
    await service.get_specs([1])
    assert (await service.get_specs([1, 2])).keys() == {1, 2}
