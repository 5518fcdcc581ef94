"""Where a job stops when its worker shuts down."""

import asyncio
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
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

    monkeypatch.setattr(step_gate, "threading", mock.Mock(wraps=threading, **{"Event.side_effect": Held}))
    monkeypatch.setattr(signal, "getitimer", lambda _: (0, 0))  # The test's own timeout may use an alarm.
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


def test_a_step_under_an_alarm_starts(start_job, monkeypatch):
    job = start_job(seconds=100, left=1)
    monkeypatch.setattr(signal, "getitimer", lambda _: (3, 0))
    assert [job.step("batch", int, number) for number in range(2)] == [0, 1]


def test_only_the_jobs_own_thread_is_held(start_job, monkeypatch):
    job = start_job(seconds=100, left=1)
    job.step("batch", int)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(job.step, "batch", int, 1).result() == 1
        installed = mock.Mock(thread=pool.submit(threading.get_ident).result())
        monkeypatch.setattr("blixard.job.interruptions.RUNNING", mock.Mock(get=lambda: installed))
        assert isinstance(pool.submit(job.step, "batch", int, 2).exception(), Held)


def test_only_a_lone_task_is_held(start_job, monkeypatch):
    job = start_job(seconds=100, left=1)
    job.step("batch", int)
    hold = mock.AsyncMock()
    monkeypatch.setattr(step_gate, "_wait_for_kill", hold)

    async def run():
        await asyncio.create_task(job.step_async("batch", asyncio.sleep, 0))
        hold.assert_not_called()
        await job.step_async("batch", asyncio.sleep, 0)
        hold.assert_called_once()

    asyncio.run(run())


async def test_an_event_loop_is_never_blocked(start_job, monkeypatch):
    job = start_job(seconds=100, left=1)
    installed = mock.Mock(thread=threading.get_ident(), interruption=None)
    monkeypatch.setattr("blixard.job.interruptions.RUNNING", mock.Mock(get=lambda: installed))
    job.step("batch", int)
    job.step("batch", int)
    held = asyncio.create_task(job.step_async("batch", pytest.fail))
    await asyncio.sleep(0)
    held.cancel()
    await asyncio.sleep(0)
    assert not held.done()
    installed.interruption = mock.Mock()  # The worker stops the job.
    held.cancel()
    with pytest.raises(asyncio.CancelledError):
        await held
