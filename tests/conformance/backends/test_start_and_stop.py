"""The life of a backend: whenever it stops, nothing of it is left."""

from __future__ import annotations

import asyncio

import psutil
import pytest

from blixard.domain.outcome import OutcomeKind
from blixard.execution.backends.contract import BackendSettings

from .harness import BackendHarness, Rig


def descendants() -> set[int]:
    """Return the live ones; one that ends meanwhile is no error."""
    ours = {process.pid for process in psutil.Process().children(recursive=True)}
    live = {p.pid for p in psutil.process_iter(["status"]) if p.info["status"] != psutil.STATUS_ZOMBIE}
    return ours & live


@pytest.fixture
def strangers() -> set[int]:
    """Return what other tests have started for the whole session, such as a server."""
    return descendants()


@pytest.mark.every_level
async def test_stop_ends_what_runs_and_what_waits_and_leaves_no_process_and_no_file(
    strangers: set[int], own_rig: Rig
) -> None:
    rig = own_rig
    source = "import time\nopen('file', 'w').write('x')\nprint('ready', flush=True)\nwhile True: time.sleep(0.05)\n"
    done, _ = await rig.run(rig.program("open('file', 'w').write('x')"))
    assert done.kind is OutcomeKind.COMPLETED
    jobs = [rig.begin(rig.program(source)) for _ in range(rig.settings.slots + 2)]
    await jobs[0].observer.wait_for_output("ready")
    assert descendants() - strangers
    await rig.backend.stop()
    kinds = [(await job.end()).kind for job in jobs]
    assert kinds[0] is OutcomeKind.LOST
    assert set(kinds) <= {OutcomeKind.LOST, OutcomeKind.RELEASED}
    assert descendants() <= strangers
    assert list(rig.settings.scratch.rglob("*")) == []


async def test_a_job_that_comes_while_the_backend_stops_or_later_is_given_back(own_rig: Rig) -> None:
    running = own_rig.begin(own_rig.program("import time\nprint('ready', flush=True)\nwhile True: time.sleep(0.05)\n"))
    await running.observer.wait_for_output("ready")
    stopping = asyncio.create_task(own_rig.backend.stop())
    await asyncio.sleep(0)  # sleep: one turn of the loop
    for _ in range(2):
        outcome, _ = await own_rig.run(own_rig.program("print('ran')"))
        assert outcome.kind is OutcomeKind.RELEASED  # it costs the job nothing
        await stopping


async def test_start_and_stop_are_boring_at_any_time(
    strangers: set[int], harness: BackendHarness, settings: BackendSettings
) -> None:
    backend = harness.create(settings)
    await backend.stop()
    starting = asyncio.create_task(backend.start())
    await asyncio.sleep(0)  # sleep: one turn of the loop
    await backend.stop()
    await asyncio.gather(starting, return_exceptions=True)
    await backend.stop()
    assert descendants() <= strangers
    await backend.start()
    await backend.start()
    await backend.stop()
    await backend.stop()
    assert descendants() <= strangers
