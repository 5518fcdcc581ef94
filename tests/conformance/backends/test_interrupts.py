"""Programs that do not end by themselves, on every backend: cancelled, killed, given back, left behind by a backend
that stops.
"""

from __future__ import annotations

import asyncio
import sys
import time
import uuid

import psutil
import pytest

from blixard.domain.outcome import OutcomeKind
from blixard.execution.backends.contract import StopReason
from tests.passing_time import let_time_pass
from tests.waiting import PATIENCE, until_async

from .harness import BackendHarness, Capability, Rig

pytestmark = pytest.mark.integration


def processes_named(marker: str) -> list[psutil.Process]:
    """Return the live processes with ``marker`` among their arguments."""
    found = []
    for process in psutil.process_iter(["cmdline", "status"]):
        words = process.info["cmdline"] or []
        if marker in words and process.info["status"] != psutil.STATUS_ZOMBIE:
            found.append(process)
    return found


async def test_a_cancelled_program_ends_after_its_output_was_told(rig: Rig) -> None:
    running = rig.begin(rig.program("import time\nprint('ready', flush=True)\nwhile True: time.sleep(0.05)\n"))
    await running.observer.wait_for_output("ready")
    rig.backend.interrupt(running.ref, StopReason.CANCEL)
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.CANCELLED
    assert outcome.error is not None
    assert outcome.error.type == "Cancelled"


# os.write: a handler that prints breaks the print that it interrupts ("reentrant call"), which may be the one of
# "ready".
CLEAN_UP = """
import os, signal, sys, time
def stop(*_):
    os.write(1, b"cleaned\\n")
    sys.exit(0)
signal.signal(signal.SIGTERM, stop)
os.write(1, b"ready\\n")
while True: time.sleep(0.05)
"""


@pytest.mark.requires(Capability.SIGNALS)
@pytest.mark.every_level
async def test_a_cancelled_program_can_clean_up(rig: Rig) -> None:
    running = rig.begin(rig.program(CLEAN_UP, grace=PATIENCE))
    await running.observer.wait_for_output("ready")
    rig.backend.interrupt(running.ref, StopReason.CANCEL)
    assert (await running.end()).kind is OutcomeKind.CANCELLED
    assert running.observer.stdout == "ready\ncleaned\n"


@pytest.mark.requires(Capability.SIGNALS)
@pytest.mark.any_payload
async def test_a_cancelled_program_that_ignores_sigterm_is_killed_after_the_grace_time(rig: Rig) -> None:
    source = (
        "import signal, time\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\nprint('ready', flush=True)\n"
        "while True: time.sleep(0.05)\n"
    )
    running = rig.begin(rig.program(source))
    await running.observer.wait_for_output("ready")
    asked = time.monotonic()
    rig.backend.interrupt(running.ref, StopReason.CANCEL)
    assert (await running.end()).kind is OutcomeKind.CANCELLED
    assert time.monotonic() - asked >= rig.settings.grace_seconds * 0.9


@pytest.mark.requires(Capability.SIGNALS)
async def test_a_program_past_its_timeout_can_clean_up_and_has_timed_out(rig: Rig) -> None:
    running = rig.begin(rig.program(CLEAN_UP, timeout=600, grace=PATIENCE))
    await running.observer.wait_for_output("ready")
    let_time_pass(600)
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.TIMED_OUT
    assert outcome.error is not None
    assert outcome.error.type == "TimedOut"
    assert running.observer.stdout == "ready\ncleaned\n"


@pytest.mark.requires(Capability.SIGNALS)
@pytest.mark.any_payload
@pytest.mark.every_level
async def test_a_program_past_its_timeout_that_ignores_sigterm_is_killed_after_the_grace_time(rig: Rig) -> None:
    running = rig.begin(rig.program(CLEAN_UP.replace("sys.exit(0)", "pass"), timeout=600))
    await running.observer.wait_for_output("ready")
    asked = time.monotonic()
    let_time_pass(600)
    await running.observer.wait_for_output("cleaned")
    assert (await running.end()).kind is OutcomeKind.TIMED_OUT
    assert time.monotonic() - asked >= rig.settings.grace_seconds * 0.9


@pytest.mark.requires(Capability.SIGNALS)
@pytest.mark.any_payload
async def test_without_grace_a_timeout_kills_at_once(rig: Rig) -> None:
    running = rig.begin(rig.program(CLEAN_UP, timeout=600, grace=0))
    await running.observer.wait_for_output("ready")
    let_time_pass(600)
    assert (await running.end()).kind is OutcomeKind.TIMED_OUT
    assert running.observer.stdout == "ready\n"


TREE = """
import os, subprocess, sys, time
sleeper = "import time, signal; signal.signal(15, signal.SIG_IGN); time.sleep(600)"
subprocess.Popen([sys.executable, "-c", sleeper, {marker!r}])
subprocess.Popen([sys.executable, "-c", sleeper, {marker!r}], start_new_session=True)
if os.fork() == 0:
    os.setsid()
    if os.fork() == 0:
        subprocess.Popen([sys.executable, "-c", sleeper, {marker!r}], stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL)
        time.sleep(600)
    os._exit(0)
print("ready", flush=True)
{then}
"""
if sys.platform == "darwin":  # It cannot find the orphans in other sessions.
    TREE = TREE.replace("os.setsid()", "os.setpgid(0, 0)").replace("start_new_session=True", "process_group=0")


@pytest.mark.requires(Capability.PROCESSES_SEEN)
@pytest.mark.parametrize("reason", [StopReason.CANCEL, StopReason.KILL])
@pytest.mark.every_level
async def test_an_interrupt_ends_the_whole_tree_of_processes(rig: Rig, reason: StopReason) -> None:
    marker = uuid.uuid4().hex
    running = rig.begin(rig.program(TREE.format(marker=marker, then="time.sleep(600)")))
    await running.observer.wait_for_output("ready")
    await until_async(lambda: len(processes_named(marker)) == 3, "three processes to start")
    rig.backend.interrupt(running.ref, reason)
    expected = {StopReason.CANCEL: OutcomeKind.CANCELLED, StopReason.KILL: OutcomeKind.LOST}
    assert (await running.end()).kind is expected[reason]
    assert processes_named(marker) == []


@pytest.mark.requires(Capability.PROCESSES_SEEN)
@pytest.mark.parametrize("end", ["sys.exit(0)", "os._exit(0)", "os.kill(os.getpid(), 9)"])
@pytest.mark.every_level
async def test_processes_left_by_a_program_are_ended_with_it(rig: Rig, end: str) -> None:
    marker = uuid.uuid4().hex
    source = TREE.format(marker=marker, then="time.sleep(0.3)\n" + end)
    await rig.run(rig.program(source))
    assert processes_named(marker) == []


@pytest.mark.requires(Capability.PROCESSES_SEEN)
async def test_a_timeout_ends_the_whole_tree_of_processes(rig: Rig) -> None:
    marker = uuid.uuid4().hex
    running = rig.begin(rig.program(TREE.format(marker=marker, then="time.sleep(600)"), timeout=600))
    await running.observer.wait_for_output("ready")
    await until_async(lambda: len(processes_named(marker)) == 3, "three processes to start")
    let_time_pass(600)
    assert (await running.end()).kind is OutcomeKind.TIMED_OUT
    assert processes_named(marker) == []


@pytest.mark.any_payload
async def test_a_job_that_waits_for_a_slot_can_be_given_back(rig: Rig) -> None:
    source = "import time\nprint('ready', flush=True)\nwhile True: time.sleep(0.05)\n"
    blockers = [rig.begin(rig.program(source)) for _ in range(rig.settings.slots)]
    waiting = [rig.begin(rig.program("print('ran')")) for _ in range(3)]
    for blocker in blockers:
        await blocker.observer.wait_for_output("ready")
    for job, reason in zip(waiting, (StopReason.RELEASE, StopReason.CANCEL, StopReason.KILL), strict=True):
        rig.backend.interrupt(job.ref, reason)
    kinds = [(await job.end()).kind for job in waiting]
    assert kinds == [
        OutcomeKind.RELEASED,
        OutcomeKind.CANCELLED,
        OutcomeKind.RELEASED,
    ]  # a kill costs it nothing either
    assert all(job.observer.data() == b"" for job in waiting)
    for blocker in blockers:
        rig.backend.interrupt(blocker.ref, StopReason.RELEASE)
        assert not blocker.task.done()
        rig.backend.interrupt(blocker.ref, StopReason.KILL)
        assert (await blocker.end()).kind is OutcomeKind.LOST


async def test_a_silent_program_is_told_to_have_started_once_and_can_be_killed(rig: Rig) -> None:
    running = rig.begin(rig.program("import time\nwhile True: time.sleep(0.05)\n"))
    await running.observer.wait(lambda: running.observer.started_at is not None)
    rig.backend.interrupt(running.ref, StopReason.KILL)
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.LOST
    assert outcome.error is not None
    assert outcome.error.type == "WorkerLost"


@pytest.mark.any_payload
async def test_a_kill_counts_even_behind_a_cancel(rig: Rig) -> None:
    running = rig.begin(rig.program("import time\nprint('ready', flush=True)\nwhile True: time.sleep(0.05)\n"))
    await running.observer.wait_for_output("ready")
    for reason in (StopReason.CANCEL, StopReason.KILL):
        rig.backend.interrupt(running.ref, reason)
    assert (await running.end()).kind is OutcomeKind.LOST


@pytest.mark.any_payload
async def test_cancelling_execute_ends_the_job(rig: Rig) -> None:
    running = rig.begin(rig.program("import time\nprint('ready', flush=True)\nwhile True: time.sleep(0.05)\n"))
    await running.observer.wait_for_output("ready")
    running.task.cancel()
    await asyncio.wait([running.task])
    assert running.task.cancelled() or running.task.result().kind is OutcomeKind.LOST


@pytest.mark.any_payload
async def test_more_jobs_than_slots_all_run_and_no_interrupt_before_or_after_does_anything(rig: Rig) -> None:
    executions = [rig.program(f"print({i})") for i in range(rig.settings.slots + 1)]
    for reason in StopReason:
        rig.backend.interrupt(executions[0].ref, reason)
    jobs = [rig.begin(execution) for execution in executions]
    for i, job in enumerate(jobs):
        assert (await job.end()).kind is OutcomeKind.COMPLETED
        assert job.observer.stdout == f"{i}\n"
        for reason in StopReason:
            rig.backend.interrupt(job.ref, reason)


@pytest.mark.every_level
async def test_info_names_what_the_harness_claims(harness: BackendHarness, rig: Rig) -> None:
    info = rig.backend.info()
    assert harness.isolation in info.isolations
    assert harness.isolation not in info.missing
    assert rig.program("pass").spec.runtime in info.runtimes


@pytest.mark.requires(Capability.SIGNALS)
@pytest.mark.any_payload
async def test_a_job_has_its_own_grace_time(rig: Rig) -> None:
    source = (
        "import signal, sys, time\n"
        "signal.signal(signal.SIGTERM, lambda *_: print('signal', flush=True))\n"
        "print('ready', flush=True)\n"
        "while True: time.sleep(0.05)\n"
    )
    running = rig.begin(rig.program(source, grace=0))
    await running.observer.wait_for_output("ready")
    rig.backend.interrupt(running.ref, StopReason.CANCEL)
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.CANCELLED
