"""Where a job stops when its worker shuts down."""

import asyncio
from unittest import mock

import msgspec
import pytest

from blixard.domain.job_io.job_call import ShutdownNotice
from blixard.job import step_gate, steps
from blixard.testing import fake_job


class Held(BaseException):
    pass


@pytest.fixture
def start_job(monkeypatch):
    """Return a function that starts a job whose steps take ``seconds``, with ``left`` of 1,000 s of grace."""

    def start(seconds, left):
        notice = ShutdownNotice(left, 1000)
        ask = fake.ask
        fake.ask = lambda *call: msgspec.structs.replace(ask(*call), shutdown=notice)
        monkeypatch.setattr(steps, "read_clock", iter(range(0, 10**12, seconds * 10**6)).__next__)
        return fake.context

    monkeypatch.setattr(step_gate, "threading", mock.Mock(**{"Event.return_value.wait.side_effect": Held}))
    with fake_job() as fake:
        yield start


def test_only_a_repeated_step_is_held(start_job):
    job = start_job(seconds=100, left=190)
    job.step("batch", int)
    job.step("report", lambda: job.step("batch", int))
    with pytest.raises(Held):
        job.step("batch", pytest.fail)


@pytest.mark.parametrize(("seconds", "left"), [(100, 300), (900, 600)])
def test_a_loop_continues_while_there_is_time(start_job, seconds, left):
    job = start_job(seconds, left)
    assert [job.step("batch", int, number) for number in range(3)] == [0, 1, 2]


async def test_an_event_loop_is_never_blocked(start_job, monkeypatch):
    job = start_job(seconds=100, left=1)
    job.step("batch", int)
    job.step("batch", int)
    held = asyncio.create_task(job.step_async("batch", pytest.fail))
    await asyncio.sleep(0)
    held.cancel()
    await asyncio.sleep(0)
    assert not held.done()
    monkeypatch.setattr("blixard.job.interruptions.RUNNING", mock.Mock())  # The worker stops the job.
    held.cancel()
    with pytest.raises(asyncio.CancelledError):
        await held
