"""Functions with ``warm="keep"``, whose process survives shared inputs, output files and daemon threads."""

import asyncio
import os
import threading
from types import SimpleNamespace

import msgspec
import pytest

from blixard.domain.grants import InputFile
from blixard.domain.job_io.job_call import JobReply
from blixard.execution.backends.executor.channels import JobCallChannel
from blixard.execution.backends.executor.process_state import MAX_KEPT_THREADS
from blixard.execution.backends.packets import close_all
from blixard.execution.backends.runner import Runner
from blixard.execution.backends.zygote.client import ZygoteClient
from blixard.system.packet_socket import create_socket_pair
from tests.conformance.backends.harness import Recorder
from tests.support.warm_functions import Function, any_backend, backend, place
from tests.waiting import PATIENCE, until_async

__all__ = ["any_backend", "backend", "place"]

HEAD = """
import blixard, os, threading, time
calls = []
def job(*arguments):
    calls.append(None)
    work(*arguments)
    return len(calls)
"""
DAEMON = HEAD + "def work(): threading.Thread(target=time.sleep, args=(600,), daemon=True).start()"
WRITER = (
    HEAD
    + """
def work(name, size):
    assert os.listdir("out") == []
    os.mkdir("out/deep")
    with open(f"out/deep/{name}", "wb") as file:
        file.write(b"x" * size)
"""
)


async def run_with_model(function, model):
    execution = function.execution(model.read_text())
    inputs = (InputFile(path="model", digest=model.name),)
    outcome, _ = await function.end(
        msgspec.structs.replace(execution, inputs=inputs, blobs={**execution.blobs, model.name: model})
    )
    assert outcome.error is None
    return int(bytes(outcome.result))


@pytest.mark.parametrize(("warm", "expected"), [("keep", [1, 2, 1, 3]), (True, [1, 1, 1, 1])])
async def test_same_inputs_share_a_sandbox(backend, place, warm, expected):
    source = HEAD + "files = []\ndef work(text):\n    files.append(open('model'))\n    assert files[-1].read() == text"
    function = Function(backend, place, source, warm=warm)
    for name in "ab":
        (place / name).write_text(name)
    assert [await run_with_model(function, place / name) for name in "aaba"] == expected


async def test_refetched_input_gets_a_new_sandbox(backend, place):
    function = Function(backend, place, HEAD + "def work(text): assert open('model').read() == text", warm="keep")
    model = place / "model"
    for text in ("evicted", "fetched again"):
        model.unlink(missing_ok=True)
        model.write_text(text)
        assert await run_with_model(function, model) == 1


async def test_refetched_input_replaces_every_sandbox(backend, place):
    source = HEAD + "def work(text):\n    time.sleep(0.2)\n    assert open('model').read() == text"
    function = Function(backend, place, source, warm="keep")
    model = place / "model"
    model.write_text("evicted")
    await asyncio.gather(run_with_model(function, model), run_with_model(function, model))
    model.unlink()
    model.write_text("fetched again")
    assert await run_with_model(function, model) == 1


@pytest.mark.parametrize("warm", ["keep", True, "fork"])
async def test_slow_start_with_large_arguments(any_backend, place, monkeypatch, warm):
    """Each tick reclaims the call and sends it again, until the channel of the starting executor is full."""
    delayed = []
    accepted = []
    send = Runner.send

    def record_send(*arguments):
        accepted.append(send(*arguments))
        return accepted[-1]

    def delay_spawn(zygote, launch, ends):
        delayed.append((zygote, launch, {role: os.dup(end) for role, end in ends.items()}))

    function = Function(any_backend, place, "def job(text): return len(text)", warm=warm)
    with monkeypatch.context() as patch:
        patch.setattr(Runner, "send", record_send)
        patch.setattr(ZygoteClient, "spawn", delay_spawn)
        job = asyncio.create_task(function("x" * 60_000))
        await until_async(lambda: False in accepted, "a full channel")
    for zygote, launch, ends in delayed:
        zygote.spawn(launch, ends)
        close_all(list(ends.values()))
    async with asyncio.timeout(PATIENCE / 2):  # Before the idle sandbox would be replaced.
        assert await job == 60_000


async def test_each_job_has_its_own_output(any_backend, place):
    function = Function(any_backend, place, WRITER, warm="keep")
    for number, size in enumerate((0, 1 << 20, 700_000), 1):
        execution = function.execution(str(number), size)
        outcome, observer = await function.end(execution)
        assert (bytes(outcome.result), outcome.left_files, observer.stderr) == (str(number).encode(), True, "")
        files = {path.name: path.read_bytes() for path in (place / execution.output / "deep").iterdir()}
        assert files == {str(number): b"x" * size}
    assert not list(place.glob("*-received"))


async def test_supervisor_collects_what_cannot_be_sent(backend, place):
    function = Function(backend, place, WRITER, warm="keep")
    execution = function.execution("line\nbreak", 1)
    await function.end(execution)
    assert (place / execution.output / "deep" / "line\nbreak").read_text() == "x"
    assert await function("plain", 1) == 1
    await until_async(lambda: not list(place.glob("*-received")))


async def test_daemon_threads_survive_up_to_a_limit(any_backend, place):
    function = Function(any_backend, place, DAEMON, warm="keep")
    counts = [await function() for _ in range(MAX_KEPT_THREADS + 2)]
    assert counts == [*range(1, MAX_KEPT_THREADS + 2), 1]


async def test_other_threads_are_joined(backend, place):
    source = HEAD + "def work(): threading.Thread(target=threading.main_thread().join).start()"
    function = Function(backend, place, source, warm="keep")
    assert [await function(), await function()] == [1, 1]


async def test_surviving_thread_cannot_take_later_calls(backend, place):
    source = """
def poll(context):
    while not context.cancelled():
        pass
def work():
    if len(calls) == 1:
        threading.Thread(target=poll, args=(blixard.current_job(),), daemon=True).start()
"""
    function = Function(backend, place, HEAD + source, warm="keep")
    assert [await function() for _ in range(10)] == list(range(1, 11))


@pytest.mark.release
async def test_threads_share_one_context(backend, place):
    source = """
from blixard.execution.backends.executor import main
create = main.JobContext
is_creating = threading.Event()
def create_slowly(*arguments, **options):
    if not is_creating.is_set():
        is_creating.set()
        time.sleep(0.2)
    return create(*arguments, **options)
main.JobContext = create_slowly
threads = []
def work():
    if len(calls) == 1:
        threads.append(threading.Thread(target=blixard.current_job, daemon=True))
        threads[0].start()
        is_creating.wait()
    else:
        threads[0].join()
        assert blixard.current_job().id == os.environ["BLIXARD_JOB_ID"]
"""
    function = Function(backend, place, HEAD + source, warm="keep")
    assert [await function(), await function()] == [1, 2]


def test_closing_waits_for_a_received_call():
    """Otherwise the executor could block on its channel for a call that a surviving thread is about to queue."""
    was_closed = []

    def queue(packet):
        closer.start()
        closer.join(0.1)
        was_closed.append(channel.is_over)

    ours, theirs = create_socket_pair()
    with ours, theirs:
        channel = JobCallChannel(theirs, SimpleNamespace(number=bytes(8), queue=queue))
        closer = threading.Thread(target=channel.close)
        ours.send(b"calls")
        channel.receive(wait=True)
        closer.join()
    assert was_closed == [False]


async def test_late_checkpoint_leaves_output_intact(backend, place):
    source = """
from blixard.execution.backends.executor import main
empty = main.empty_directory
has_sent = threading.Event()
threads = []
def empty_slowly(path):
    empty(path)
    has_sent.set()
    threads[0].join()
main.empty_directory = empty_slowly
def save(context):
    has_sent.wait()
    context.checkpoint()
def work():
    with open("out/file", "w") as file:
        file.write("result")
    threads.append(threading.Thread(target=save, args=(blixard.current_job(),), daemon=True))
    threads[0].start()
"""
    execution = Function(backend, place, HEAD + source, warm="keep").execution()
    observer = Recorder()
    observer.answer = lambda call: backend.reply(execution.ref, JobReply(call.number, b"null"))
    async with asyncio.timeout(PATIENCE):
        outcome = await backend.execute(execution, observer)
    assert (outcome.error, outcome.left_files) == (None, True)
    assert (place / execution.output / "file").read_text() == "result"
    assert "after the job had returned" in observer.stderr


async def test_many_short_jobs_keep_their_output(any_backend, place):
    function = Function(any_backend, place, WRITER, warm="keep")
    executions = [function.execution(str(number), number) for number in range(100)]
    await asyncio.gather(*map(function.end, executions))
    for number, execution in enumerate(executions):
        assert (place / execution.output / "deep" / str(number)).stat().st_size == number


@pytest.mark.parametrize(("source", "arguments"), [(DAEMON, ()), (WRITER, ("file", 1))], ids=["thread", "output"])
async def test_replaced_process_suggests_keep(backend, place, source, arguments):
    function = Function(backend, place, source, warm=True)
    _, observer = await function.end(function.execution(*arguments))
    assert 'warm="keep"' in observer.stderr
    assert await function(*arguments) == 1


async def test_links_are_named_without_ending_the_process(backend, place):
    function = Function(backend, place, HEAD + "def work():\n    os.symlink('../out/model', 'out/last')", warm="keep")
    execution = function.execution()
    await function.end(execution)
    assert str((place / execution.output / "last").readlink()) == "/dev/null/model"
    assert await function() == 2
