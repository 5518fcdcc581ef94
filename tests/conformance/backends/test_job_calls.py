"""What a running job says to its worker, and what it hears back, on every backend that runs Python."""

from __future__ import annotations

import json

import msgspec
import pytest

from blixard.domain.job_io.job_call import ONE_WAY, JobCall, JobReply
from blixard.domain.outcome import OutcomeKind
from blixard.domain.rules.limits import MAX_JOB_CALL_BYTES, MAX_OPEN_JOB_CALLS
from blixard.errors import InvalidRequest, LeaseLost
from blixard.execution.backends.contract import StopReason
from blixard.execution.worker.job_calls import encode_problem
from tests.passing_time import let_time_pass
from tests.waiting import PATIENCE

from .harness import Capability, Rig, Running

pytestmark = pytest.mark.requires(Capability.CALLS)


def answer_all(rig: Rig, running: Running) -> None:
    """Answer each call by what it says."""

    def answer(call: JobCall) -> None:
        if call.number != ONE_WAY:
            rig.backend.reply(running.ref, JobReply(call.number, call.payload))

    running.observer.answer = answer
    for call in running.observer.calls:
        answer(call)


async def test_a_program_speaks_and_is_answered(rig: Rig) -> None:
    source = (
        "import blixard\n"
        "job = blixard.current_job()\n"
        "job.progress(1, 3, 'one of three')\n"
        "print('before', flush=True)\n"
        "answer = job.ask('echo', {'number': 7})\n"
        "print(answer['number'], job.ask('echo', 'x' * 200_000) == 'x' * 200_000, job.attempt, job.name, job.id)\n"
    )
    running = rig.begin(rig.program(source))
    answer_all(rig, running)
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.COMPLETED, running.observer.stderr
    assert running.observer.stdout == f"before\n7 True 1 test {running.ref.job_id}\n"
    assert [call.kind for call in running.observer.calls] == ["progress", "echo", "echo"]
    assert msgspec.json.decode(running.observer.calls[0].payload) == {"done": 1, "total": 3, "note": "one of three"}
    assert running.observer.calls[0].number == ONE_WAY


async def test_what_was_told_is_heard_before_the_end(rig: Rig) -> None:
    source = "import blixard\nfor n in range(200): blixard.current_job().progress(n)"
    outcome, observer = await rig.run(rig.program(source))
    assert outcome.kind is OutcomeKind.COMPLETED, observer.stderr
    assert [msgspec.json.decode(call.payload)["done"] for call in observer.calls] == list(range(200))


async def test_an_error_comes_back_as_what_it_is(rig: Rig) -> None:
    source = (
        "import blixard\n"
        "from blixard.errors import InvalidRequest, LeaseLost\n"
        "try: blixard.current_job().ask('bad', None)\n"
        "except InvalidRequest as error: print(error.field, error.hint, error)\n"
        "try: blixard.current_job().ask('stale', None)\n"
        "except LeaseLost as error: print(error)\n"
    )
    running = rig.begin(rig.program(source))

    def refuse(call: JobCall) -> None:
        error = InvalidRequest("no", field="f", hint="h") if call.kind == "bad" else LeaseLost("gone")
        rig.backend.reply(running.ref, JobReply(call.number, problem=encode_problem(error)))

    running.observer.answer = refuse
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.COMPLETED, running.observer.stderr
    assert running.observer.stdout == "f h no\ngone\n"


async def test_threads_ask_at_once_and_each_gets_its_own_answer(rig: Rig) -> None:
    source = (
        "import blixard\n"
        "from concurrent.futures import ThreadPoolExecutor\n"
        "job = blixard.current_job()\n"
        "with ThreadPoolExecutor(8) as pool:\n"
        "    print(list(pool.map(lambda n: job.ask('echo', n), range(40))) == list(range(40)))\n"
    )
    running = rig.begin(rig.program(source))
    waiting: list[JobCall] = []

    def answer(call: JobCall) -> None:  # the newest first, in groups, so that answers and questions are out of step
        waiting.append(call)
        if len(waiting) == 4:
            while waiting:
                last = waiting.pop()
                rig.backend.reply(running.ref, JobReply(last.number, last.payload))

    running.observer.answer = answer
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.COMPLETED, running.observer.stderr
    assert running.observer.stdout == "True\n"


async def test_too_much_is_refused_where_it_is_said(rig: Rig) -> None:
    source = (
        "import blixard\n"
        "from blixard.errors import InvalidRequest, LimitExceeded\n"
        "job = blixard.current_job()\n"
        f"try: job.ask('echo', 'x' * {MAX_JOB_CALL_BYTES})\n"
        "except LimitExceeded as error: print('MAX_JOB_CALL_BYTES' in str(error))\n"
        "for done in (-1, 'x', float('nan')):\n"
        "    try: job.progress(done)\n"
        "    except InvalidRequest as error: print(error.field)\n"
        f"print(len(job.ask('echo', 'x' * ({MAX_JOB_CALL_BYTES} - 2))))\n"
    )
    running = rig.begin(rig.program(source))
    answer_all(rig, running)
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.COMPLETED, running.observer.stderr
    assert running.observer.stdout == f"True\ndone\ndone\ndone\n{MAX_JOB_CALL_BYTES - 2}\n"


async def test_answers_that_nobody_waits_for_do_no_harm(rig: Rig) -> None:
    running = rig.begin(rig.program("import blixard, sys\nblixard.current_job().ask('echo', 1)\nprint('ok')"))
    await running.observer.wait(lambda: bool(running.observer.calls))
    for number in (99, 5):
        rig.backend.reply(running.ref, JobReply(number, b'"nobody asked"'))
    rig.backend.reply(running.ref, JobReply(running.observer.calls[0].number, b"1"))
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.COMPLETED, running.observer.stderr
    rig.backend.reply(running.ref, JobReply(1, b"1"))  # ended: ignored
    assert rig.backend.extend(running.ref, 5.0) is None
    outcome, _ = await rig.run(rig.program("print('next')"))
    assert outcome.kind is OutcomeKind.COMPLETED


async def test_a_job_gets_more_time(rig: Rig) -> None:
    source = (
        "import blixard, time\n"
        "job = blixard.current_job()\n"
        "before = job.deadline\n"
        "job.extend(3600)\n"
        "print((job.deadline - before).total_seconds() > 1800, flush=True)\n"
        "time.sleep(0.3)\n"
        "print('through')\n"
    )
    running = rig.begin(rig.program(source, timeout=600))

    def extend(call: JobCall) -> None:
        at = rig.backend.extend(running.ref, json.loads(call.payload))
        rig.backend.reply(running.ref, JobReply(call.number, msgspec.json.encode(at)))

    running.observer.answer = extend
    await running.observer.wait_for_output("True")
    let_time_pass(1200)
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.COMPLETED, (outcome, running.observer.stderr)
    assert running.observer.stdout == "True\nthrough\n"


async def test_a_job_that_looks_is_asked_to_end_before_any_signal(rig: Rig) -> None:
    source = (
        "import blixard, signal, time\n"
        "signal.signal(signal.SIGTERM, lambda *_: print('signal', flush=True))\n"
        "job = blixard.current_job()\n"
        "job.cancelled()\n"
        "print('ready', flush=True)\n"
        "while not job.cancelled(): time.sleep(0.01)\n"
        "print('asked', flush=True)\n"
        "job.check_cancelled()\n"
    )
    running = rig.begin(rig.program(source, grace=2 * PATIENCE))
    await running.observer.wait_for_output("ready")
    rig.backend.interrupt(running.ref, StopReason.CANCEL)
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.CANCELLED
    assert running.observer.stdout == "ready\nasked\n"


async def test_who_is_asked_in_vain_gets_the_signal_and_then_the_kill(rig: Rig) -> None:
    source = (
        "import blixard, signal, time\n"
        "signal.signal(signal.SIGTERM, lambda *_: print('signal', flush=True))\n"
        "blixard.current_job().cancelled()\n"
        "print('ready', flush=True)\n"
        "while True: time.sleep(0.05)\n"
    )
    running = rig.begin(rig.program(source, grace=1200))
    await running.observer.wait_for_output("ready")
    rig.backend.interrupt(running.ref, StopReason.CANCEL)
    let_time_pass(600)
    await running.observer.wait_for_output("signal")
    let_time_pass(600)
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.CANCELLED
    assert running.observer.stdout == "ready\nsignal\n"


async def test_who_writes_nonsense_into_the_channel_is_ended(rig: Rig) -> None:
    source = (
        "import os\nos.write(3, b'4' + bytes(8) + b'nonsense')\nos.write(3, b'Cnonsense')\nimport time; time.sleep(60)"
    )
    outcome, _ = await rig.run(rig.program(source))
    assert outcome.kind is OutcomeKind.FAILED
    assert outcome.error is not None
    assert outcome.error.type == "ChannelMisused"


@pytest.mark.requires(Capability.FUNCTIONS)
async def test_a_coroutine_speaks_without_stopping_its_loop(rig: Rig) -> None:
    source = (
        "import asyncio, blixard\n"
        "async def job():\n"
        "    me = blixard.current_job()\n"
        "    return await asyncio.gather(*(me.ask_async('echo', n) for n in range(20)))\n"
    )
    running = rig.begin(rig.function(source))
    waiting: list[JobCall] = []

    def answer(call: JobCall) -> None:
        waiting.append(call)
        if len(waiting) == 20:  # they come only if none of them stops the loop
            for one in reversed(waiting):
                rig.backend.reply(running.ref, JobReply(one.number, one.payload))

    running.observer.answer = answer
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.COMPLETED, outcome.error
    assert outcome.result is not None
    assert json.loads(bytes(outcome.result)) == list(range(20))


@pytest.mark.requires(Capability.FUNCTIONS)
async def test_calls_beyond_the_limit_wait_for_a_place(rig: Rig) -> None:
    source = (
        "import asyncio, blixard\n"
        "async def job(count):\n"
        "    me = blixard.current_job()\n"
        "    tasks = [asyncio.create_task(me.ask_async('echo', n)) for n in range(count)]\n"
        "    await asyncio.sleep(0)\n"
        "    tasks[0].cancel()\n"
        "    me.tell('ready', None)\n"
        "    return [me.ask('echo', count), *await asyncio.gather(*tasks[1:])]\n"
    )
    count = 3 * MAX_OPEN_JOB_CALLS
    running = rig.begin(rig.function(source, count))
    held: list[JobCall] = []
    open_when_ready: list[int] = []

    def answer(call: JobCall) -> None:
        if call.kind == "ready":
            open_when_ready.append(len(held))
        elif call.kind == "echo":
            held.append(call)
        while open_when_ready and held:
            oldest = held.pop(0)
            rig.backend.reply(running.ref, JobReply(oldest.number, oldest.payload))

    running.observer.answer = answer
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.COMPLETED, outcome.error
    assert outcome.result is not None
    assert json.loads(bytes(outcome.result)) == [count, *range(1, count)]
    assert open_when_ready == [MAX_OPEN_JOB_CALLS]


@pytest.mark.requires(Capability.FUNCTIONS)
async def test_a_cancel_raises_in_a_coroutine(rig: Rig) -> None:
    source = (
        "import asyncio, sys\n"
        "async def job():\n"
        "    try:\n"
        "        await asyncio.sleep(0.1)\n"
        "        print('ready', flush=True)\n"
        "        await asyncio.sleep(60)\n"
        "    except asyncio.CancelledError:\n"
        "        print('tidied up', flush=True)\n"
        "        raise\n"
    )
    running = rig.begin(rig.function(source, grace=PATIENCE))
    await running.observer.wait_for_output("ready")
    rig.backend.interrupt(running.ref, StopReason.CANCEL)
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.CANCELLED
    assert running.observer.stdout == "ready\ntidied up\n"


@pytest.mark.requires(Capability.FUNCTIONS, Capability.WARM, Capability.BULK)
async def test_calls_of_many_jobs_in_one_process_stay_apart(rig: Rig) -> None:
    source = (
        "import blixard\n"
        "def job(n):\n"
        "    me = blixard.current_job()\n"
        "    me.progress(n)\n"
        "    return [n, me.id, me.ask('echo', n) if n % 7 == 0 else None]\n"
    )
    runs = [rig.begin(rig.function(source, n)) for n in range(100)]
    for running in runs:
        answer_all(rig, running)
    for n, running in enumerate(runs):
        outcome = await running.end()
        assert outcome.kind is OutcomeKind.COMPLETED, outcome.error
        assert outcome.result is not None
        assert json.loads(bytes(outcome.result)) == [n, running.ref.job_id, n if n % 7 == 0 else None]
        assert [call.kind for call in running.observer.calls] == ["progress", "echo"][: 2 if n % 7 == 0 else 1]


@pytest.mark.requires(Capability.FUNCTIONS, Capability.PROCESSES)
async def test_a_child_process_cannot_speak_for_the_job(rig: Rig) -> None:
    source = (
        "import blixard, os\n"
        "def job():\n"
        "    me = blixard.current_job()\n"
        "    child = os.fork()\n"
        "    if child == 0:\n"
        "        code = 1\n"
        "        try: me.progress(1)\n"
        "        except blixard.InvalidRequest: code = 7\n"
        "        os._exit(code)\n"
        "    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])\n"
    )
    outcome, observer = await rig.run(rig.function(source))
    assert outcome.kind is OutcomeKind.COMPLETED, outcome.error
    assert outcome.result == msgspec.Raw(b"7")
    assert observer.calls == []


async def hear_more(running: Running) -> None:
    known = len(running.observer.calls)
    await running.observer.wait(lambda: len(running.observer.calls) > known + 1)


async def test_a_job_that_gives_no_sign_of_life_is_ended(rig: Rig) -> None:
    source = (
        "import blixard, threading, time\n"
        "job = blixard.current_job()\n"
        "asking = threading.Thread(target=job.ask, args=('enough?', None))\n"
        "asking.start()\n"
        "while asking.is_alive():\n"
        "    job.heartbeat()\n"
        "    time.sleep(0.05)\n"
        "print('silent', flush=True)\n"
        "time.sleep(600)\n"
    )
    running = rig.begin(rig.program(source, heartbeat_timeout=600))
    calls = running.observer.calls
    for _ in range(3):
        await hear_more(running)
        let_time_pass(400)
    (question,) = (call for call in calls if call.number != ONE_WAY)
    rig.backend.reply(running.ref, JobReply(question.number, b"null"))
    await running.observer.wait_for_output("silent")
    let_time_pass(600)
    outcome = await running.end()
    assert outcome.kind is OutcomeKind.TIMED_OUT
    assert outcome.error is not None
    assert outcome.error.type == "HeartbeatTimedOut"
