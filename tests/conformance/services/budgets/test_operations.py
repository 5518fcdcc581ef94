"""Compare the cost of each operation at one and ten times a small size, by counts."""

import contextlib
import cProfile

import apsw
import pytest

from blixard.domain.rules.limits import MAX_SLICE_BYTES
from tests.conformance.services.budgets.rig import BY_NAME, STEPS_PER_CALLBACK, open_rig
from tests.conformance.services.budgets.table import MAINTENANCE, OTHER_WAITS, TABLE, WAITS
from tests.support.memory_fleet import open_fleet
from tests.support.wakeups import CHANGES, Crowd, Subject
from tests.waiting import until

SMALL = 12
LARGE_TEXT = "x" * 60_000
ENTRIES = {**TABLE, "maintenance": MAINTENANCE}


def list_loads(*kinds):
    return [
        pytest.param(name, load, id=f"{name}-{load.__name__}")
        for name, entry in ENTRIES.items()
        for kind in kinds
        for load in getattr(entry, kind)
    ]


async def measure(directory, operation, load, size, text="x"):
    async with open_rig(directory / str(size), text) as rig:
        return await rig.measure(await load(rig, size, operation))


def test_every_operation_has_an_entry():
    assert TABLE.keys() == BY_NAME.keys()
    waiting = {
        name for name, route in BY_NAME.items() if hasattr(route.request, "wait") or hasattr(route.query, "wait")
    }
    assert waiting - WAITS.keys() == OTHER_WAITS


@pytest.mark.integration
@pytest.mark.parametrize("waiters", [2, 20])
@pytest.mark.parametrize("operation", WAITS)
async def test_other_jobs_wake_no_waiter(tmp_path, monkeypatch, operation, waiters):
    crowd = Crowd(monkeypatch)
    async with open_rig(tmp_path) as rig:
        other, *subjects = [Subject(rig.plane, rig.plane, f"q{number}") for number in range(waiters + 1)]
        for subject in (other, *subjects):
            await subject.worker.register()
        try:
            await crowd.start([(await WAITS[operation](subject))[0] for subject in subjects])
            for _ in range(CHANGES):
                await other.submit()
                await other.finish()
            assert crowd.wakeups.total() <= waiters  # The start of the shared task wakes each once.
        finally:
            await crowd.close()


@pytest.mark.integration
@pytest.mark.parametrize(("operation", "load"), list_loads("linear", "sliced", "bounded"))
async def test_steps_grow_linearly(tmp_path, operation, load):
    few = await measure(tmp_path, operation, load, SMALL)
    many = await measure(tmp_path, operation, load, 10 * SMALL)
    assert 0 < many.steps <= 11 * few.steps


@pytest.mark.integration
@pytest.mark.parametrize(("operation", "load"), list_loads("sliced", "bounded"))
async def test_bytes_stay_bounded(tmp_path, operation, load):
    most = 1.25 * MAX_SLICE_BYTES  # The last job of a slice may exceed the budget.
    assert 10 * SMALL * len(LARGE_TEXT) > 2 * most
    cost = await measure(tmp_path, operation, load, 10 * SMALL, LARGE_TEXT)
    assert cost.read_bytes <= most
    assert cost.commit_jobs * len(LARGE_TEXT) <= most
    assert cost.reply_bytes <= most or load in ENTRIES[operation].sliced


@pytest.mark.parametrize(("operation", "load"), list_loads("in_memory"))
async def test_calls_grow_linearly(tmp_path, operation, load):
    async def count_calls(size):
        async with open_rig(tmp_path / str(size)) as rig:
            await (await load(rig, 1, operation))  # Lazy imports would hide the growth.
            work = await load(rig, size, operation)
            with cProfile.Profile() as profile:
                await work
        return sum(entry.callcount for entry in profile.getstats())

    assert await count_calls(10 * SMALL) <= 11 * await count_calls(SMALL)


def set_step_handler(fleet, handler):
    def try_to_set():
        with contextlib.suppress(apsw.ThreadingViolationError):  # A background task's statement is running.
            fleet.plane.database._connections[0].set_progress_handler(handler, STEPS_PER_CALLBACK)
            return True

    until(try_to_set, "the connection is free")


@pytest.mark.integration
@pytest.mark.parametrize(("operation", "load"), list_loads("on_fleet"))
async def test_steps_for_sandboxes_grow_linearly(tmp_path, operation, load):
    async def count_steps(size):
        steps = []
        async with open_fleet(tmp_path / str(size)) as fleet:
            work = await load(fleet, size, operation)
            set_step_handler(fleet, lambda: bool(steps.append(1)))
            try:
                await work
            finally:
                set_step_handler(fleet, None)
        return len(steps)

    assert 0 < await count_steps(10 * SMALL) <= 11 * await count_steps(SMALL)
