"""An interrupted job gives the result, stream and files of an uninterrupted run, on a real server and worker.

A failure prints its ``Case``, which can be added to ``FIXED``.
"""

import contextlib
import itertools
import tempfile
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import msgspec
import pytest

import blixard
from blixard.errors import InvalidTransition
from blixard.job.context import JobContext
from tests.integration.interruptions import interpreter
from tests.integration.interruptions.cases import FORMS, Case, draw_cases, run_plain
from tests.integration.interruptions.interpreter import OPERATIONS, Interruption, Program, read_ledger
from tests.integration.interruptions.plain_job import PlainJob
from tests.integration.serve_rig import running
from tests.waiting import PATIENCE, until

CONCURRENT = 6
IRRELEVANT = {
    "They describe the job or its attempt": {
        "id",
        "name",
        "namespace",
        "headers",
        "scheduled_for",
        "attempt",
        "deadline",
    },
    "A later attempt cannot observe them": {"progress", "heartbeat", "extend", "cancelled", "check_cancelled"},
    "They return nothing, and test_publishing.py interrupts them": {"publish", "publish_async"},
    "They return nothing, and test_stream_model.py interrupts them": {"emit", "stream_owner"},
    "They serve adapters, whose own tests interrupt them": {"list_stored_steps", "update_published"},
    "The drawn methods are built on them": {"tell", "ask", "ask_async"},
    "It discards the history, and the life cycle's machine draws it": {"continue_as_new"},
}
KILLED = [Interruption("kill", "epoch 2 done")]
FIXED = [
    *(Case(Program(before=[name], loop=[name], interruptions=KILLED)) for name in ("wait", "step", "sleep")),
    Case(Program(loop=["named_step", "child", "yield"], layout="time", interruptions=KILLED)),
    Case(Program(loop=["script", "now"], layout="link", interruptions=KILLED)),
    Case(Program(loop=["append_to_open_file"], calls_resume=False, interruptions=KILLED)),
    Case(Program(loop=["equal_nested_steps"], interval=None, interruptions=[Interruption("kill", "epoch 1.0 inside")])),
    Case(Program(loop=["nested_steps", "wait"], interval=None, interruptions=KILLED)),
    Case(
        Program(
            loop=["concurrent_steps"], loop_in_step=True, interruptions=[Interruption("suspend", "epoch 2.0a inside")]
        )
    ),
]


@pytest.fixture(scope="module")
def app(tmp_path_factory):
    data_dir = tmp_path_factory.mktemp("interruptions") / "data"
    with (
        running(data_dir, worker=True, others={"worker": {"slots": 4}}),
        contextlib.closing(blixard.App("drawn", data_dir=data_dir)) as app,
    ):
        yield app


def run_job(app, case, signals, ledger, directory):
    """Submit a case, send its signals, and retry it after a deliberate failure. Return its handle when it has ended."""
    program = case.program
    function = getattr(interpreter, case.function)
    retry = blixard.RetryPolicy(retries=len(program.interruptions), delay=0)
    declared = app.job(retry=retry, allow_write=[directory], **case.options)(function)
    stages = [(stage, f"{ledger}.{index}") for index, stage in enumerate(case.stages)]
    arguments = [program, ledger, stages] if stages else [program, ledger]
    handle = declared.submit(*msgspec.to_builtins(arguments))
    sent = 0
    polls = itertools.count(1)

    def send_signals():
        """Send the signals that are due, and return whether the job needs no more."""
        nonlocal sent
        due = len(collect(read_ledger(ledger), "waits")) if case.signals_late else None
        for name, value in signals[sent:due]:
            handle.signal(name, value)
            sent += 1
        return sent == len(signals) or (next(polls) % 10 == 0 and handle.done())  # A request costs more than a read.

    for _ in range(len(program.interruptions) + 1):
        with contextlib.suppress(InvalidTransition):  # The job has just failed.
            until(send_signals)
        error = app.client.result(handle.id, timeout=PATIENCE).error
        if error is None or error.type != "NonRetryable":
            break
        handle.retry()
    return handle


def collect(entries, wanted):
    """Return the value of each label that has this event, after checking that all attempts agree on it."""
    values = {}
    for event, label, value in entries:
        if event == wanted:
            assert values.setdefault(label, value) == value, f"the {event} of {label} has changed"
    return values


def check_case(app, case, directory):
    """Compare a job with the plain run, and return how often it was interrupted."""
    plain = PlainJob()
    expected = run_plain(case.program, plain)
    with tempfile.NamedTemporaryFile(dir=directory) as ledger:
        handle = run_job(app, case, plain.signals, ledger.name, directory)
        entries = read_ledger(ledger.name)
    result, children = handle.result() if case.stages else (handle.result(), [])
    assert result == (None if case.function == "async_generator" else expected.result), "the result differs"
    for index, (stage, (child, inputs)) in enumerate(zip(case.stages, children, strict=True)):
        check_stage(app, stage, app.handle(child), inputs, read_ledger(f"{ledger.name}.{index}"))
    return check_effects(app, handle, entries, plain, expected)


def check_stage(app, program, handle, inputs, entries):
    """Compare a workflow's child, and the files that another child has received from it, with the plain run."""
    plain = PlainJob()
    expected = run_plain(program, plain)
    assert handle.result() == expected.result, "the result of a stage differs"
    assert inputs == {name: data.decode() for name, data in expected.files.items()}, "the inputs differ"
    check_effects(app, handle, entries, plain, expected)


def check_effects(app, handle, entries, plain, expected):
    """Compare everything but a job's result, and return how often it was interrupted."""
    assert list(handle.stream()) == expected.stream, "the stream differs"
    assert {each.name: each.read() for each in handle.artifacts()} == expected.files, "the files differ"
    for index, (event, label, _) in enumerate(entries):
        assert event != "stored" or ["started", label, None] not in entries[index:], f"{label} was repeated"
    times = list(collect(entries, "time").values())
    assert times == sorted(set(times)), "a call got the time of an earlier one"
    children = collect(entries, "child")
    assert children.keys() == collect(expected.ledger, "child").keys()
    for label, child in children.items():
        assert msgspec.json.decode(app.client.result(child, timeout=PATIENCE).result) == label
    detail = handle.detail()
    assert sum(step.kind == "sleep" for step in detail.steps) == plain.sleeps, "the number of sleeps differs"
    errors = {attempt.error.type for attempt in detail.attempts if attempt.error}
    assert errors <= {"Interrupted", "NonRetryable", "KilledBySignal"}, "a retry has hidden an error"
    assert not detail.warnings
    return len(detail.attempts) - 1


def check_cases(app, cases, directory):
    with ThreadPoolExecutor(CONCURRENT) as pool:
        futures = [pool.submit(check_case, app, case, directory) for case in cases]
    failures = [
        f"{case}\n{error}" for case, future in zip(cases, futures, strict=True) if (error := future.exception())
    ]
    if failures:
        pytest.fail("\n\n".join([f"{len(failures)} of {len(cases)} cases failed", *failures]), pytrace=False)
    assert sum(future.result() for future in futures) >= len(cases), "too few interruptions have happened"


@pytest.mark.sandboxed
@pytest.mark.parametrize(
    ("number", "count"),
    [
        pytest.param(0, 3, marks=pytest.mark.default),
        *(pytest.param(n, 12, marks=pytest.mark.release) for n in range(1, 41)),
    ],
)
def test_drawn_programs(app, tmp_path, number, count):
    cases = [case for form in FORMS for case in draw_cases(form, number, count)]
    assert len(cases) == count * len(FORMS)
    check_cases(app, cases, tmp_path)


@pytest.mark.sandboxed
@pytest.mark.default
def test_fixed_programs(app, tmp_path):
    check_cases(app, FIXED, tmp_path)


@pytest.mark.default
def test_every_method_is_drawn_or_irrelevant():
    job = mock.Mock(wraps=PlainJob())
    run_plain(Program(loop=list(OPERATIONS)), job)
    drawn = {name for name, _, _ in job.method_calls}
    classified = [*drawn, *(name for names in IRRELEVANT.values() for name in names)]
    assert sorted(classified) == [name for name in dir(JobContext) if not name.startswith("_")]
