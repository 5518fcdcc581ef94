"""Draws programs and their interruptions, and works out what each must give."""

import tempfile
from pathlib import Path
from unittest import mock

import msgspec
from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st
from hypothesis.internal.conjecture.engine import ConjectureRunner

from tests.integration.interruptions.interpreter import (
    FILE_OPERATIONS,
    OPERATIONS,
    OWN_EVENT_LOOP,
    Interpreter,
    Interruption,
    Program,
    read_ledger,
)
from tests.integration.interruptions.plain_job import PlainJob
from tests.seeds import choose_seed

SIMPLEST = 12
"""Hypothesis starts with about this many minimal cases, which are the same for every seed."""
HOWS = ["kill", "raise", "suspend", "kill soon", "fail"]
OPTIONS = [
    *[{"isolation": "minimal"}, {"warm": True}] * 3,
    {},
    {"warm": "fork"},
]
"""Most cases reuse processes, which is much cheaper."""
WORKFLOW_OPTIONS = [{"workflow": True}, {"workflow": True, "isolation": "minimal"}]
FORMS = ["steps", "files", "workflow", "resume"]
"""The three forms of a long job, and a job that follows the rules of ``resume``."""
SIGNALLED = {"wait", "wait_for_any", "wait_async", "nested_steps"}


class Case(msgspec.Struct):
    program: Program
    function: str = "generator"
    options: dict[str, object] = {}
    signals_late: bool = False
    """Whether each signal is sent only after the job has started to wait for it."""
    stages: list[Program] = []
    """The programs of a workflow's children."""


class Expected(msgspec.Struct):
    result: object
    stream: list[str]
    files: dict[str, bytes]
    ledger: list[list[object]]


def run_plain(program, job):
    """Run a program once from top to bottom, in this process."""
    sleeps = [each for each in program.interruptions if each.how == "suspend"]
    with tempfile.TemporaryDirectory() as directory:
        ledger = Path(directory, "ledger")
        out = Path(directory, "out")
        out.mkdir()
        interpreter = Interpreter(job, msgspec.structs.replace(program, interruptions=sleeps), ledger, out)
        stream = list(interpreter.run())
        paths = [path for path in out.rglob("*") if path.is_file()]
        files = {str(path.relative_to(out)): path.read_bytes() for path in paths}
        return Expected(interpreter.result, stream, files, read_ledger(ledger))


@st.composite
def programs(draw, form, *, is_stage=False):
    """Draw a program of a form. The test neither signals nor retries a workflow's stage."""
    is_workflow = form == "workflow"
    if form == "files":
        operations = FILE_OPERATIONS
    elif is_stage:
        operations = [name for name in OPERATIONS if name not in SIGNALLED]
    else:
        operations = [*OPERATIONS, *([] if is_workflow else ["yield"] * 3)]
    names = st.sampled_from(operations)
    program = Program(
        before=draw(st.lists(names, max_size=1)),
        loop=draw(st.lists(names, min_size=1, max_size=3)),
        after=draw(st.lists(names, max_size=1)),
        epochs=draw(st.sampled_from([3, 2])),
        interval=draw(st.sampled_from([1, 1, 1, 2])) if form in {"files", "resume"} else None,
        calls_resume=form != "files",
        layout=draw(st.sampled_from(["time", "link", "name"])),
    )
    if draw(st.booleans()):  # Equal calls before and in the loop are the hardest to tell apart.
        program.before.append(program.loop[0])
    fits_in_step = not {"yield", "now"} & set(program.loop)  # Inside a step, now() is not stored.
    if form == "resume" and program.interval == 1 and fits_in_step:
        program.loop_in_step = draw(st.sampled_from([False, False, True]))
    points = [label for event, label, _ in run_plain(program, PlainJob()).ledger if event == "reached"]
    excluded = {"suspend": form == "files", "fail": is_stage}
    hows = [how for how in HOWS if not excluded.get(how)]
    interruptions = st.builds(
        Interruption,
        how=st.sampled_from(hows),
        point=st.sampled_from(points[::-1]),  # Hypothesis favors the first, before which nothing has happened.
        visit=st.sampled_from([1, 1, 1, 2]),
        delay=st.sampled_from([0.0003, 0.001, 0.003, 0.01, 0.03]),
    )
    program.interruptions = draw(st.lists(interruptions, min_size=1, max_size=3))
    program.interruptions[0].visit = 1  # Only a replay visits a point twice.
    for each in program.interruptions:
        if is_workflow and each.how in {"raise", "fail"}:
            each.visit = 1  # A workflow that ends in the middle of its replay fails with StepChanged, by design.
    return program


@st.composite
def cases(draw, form):
    program = draw(programs(form))
    signals_late = draw(st.booleans())
    if form == "workflow":
        stages = [draw(programs(each, is_stage=True)) for each in draw(st.permutations(["steps", "files"]))]
        return Case(program, "pipeline", draw(st.sampled_from(WORKFLOW_OPTIONS)), signals_late, stages)
    used = {*program.before, *program.loop, *program.after}
    generators = ["generator"] if used & OWN_EVENT_LOOP else ["generator", "async_generator"]
    function = draw(st.sampled_from(generators)) if "yield" in used else "function"
    return Case(program, function, draw(st.sampled_from(OPTIONS)), signals_late)


def draw_cases(form, number, count):
    """Return the cases of a seed, so that they can run concurrently. They are small enough without shrinking."""
    drawn = []

    @seed(choose_seed(number))
    @settings(
        max_examples=count + SIMPLEST, phases=[Phase.generate], database=None, suppress_health_check=list(HealthCheck)
    )
    @given(cases(form))
    def collect(case):
        drawn.append(case)

    # Otherwise, most cases would be slight variations of another. Hypothesis has no setting for this.
    with mock.patch.object(ConjectureRunner, "generate_mutations_from"):
        collect()
    return drawn[SIMPLEST:]
