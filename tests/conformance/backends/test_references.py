"""A finished attempt is freed at once, with its arguments and secrets."""

import weakref

import pytest

from blixard.domain.outcome import OutcomeKind
from tests.support.garbage import without_collector
from tests.waiting import until_async

from .harness import Capability, Recorder


async def check_freed(rig, execution):
    observer = Recorder()
    reference = weakref.ref(observer)
    with without_collector():
        outcome = await rig.backend.execute(execution, observer)
        assert outcome.kind is OutcomeKind.COMPLETED
        del observer
        await until_async(lambda: reference() is None, "the attempt is freed")


async def test_program(rig):
    await check_freed(rig, rig.program("print('done')", timeout=600))


@pytest.mark.requires(Capability.FUNCTIONS)
async def test_function(rig):
    await check_freed(rig, rig.function("def job(): print('done')", timeout=600))
