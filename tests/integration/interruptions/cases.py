"""Draws programs and their interruptions, and works out what each must give."""

import tempfile
from pathlib import Path
from unittest import mock

import msgspec
from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st
from hypothesis.internal.conjecture.engine import ConjectureRunner

from tests.integration.interruptions.interpreter import (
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
    {"workflow": True},
    {"workflow": True, "isolation": "minimal"},
]
"""Most cases reuse processes, which is much cheaper."""


class Case(msgspec.Struct):
    program: Program
    function: str = "generator"
    options: dict[str, object] = {}
    signals_late: bool = False
    """Whether each signal is sent only after the job has started to wait for it."""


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
        paths = [path for path in out.rglob("*") if path.is_file() and not path.is_symlink()]
        files = {str(path.relative_to(out)): path.read_bytes() for path in paths}
        return Expected(interpreter.result, stream, files, read_ledger(ledger))


@st.composite
def cases(draw):
    options = draw(st.sampled_from(OPTIONS))
    is_workflow = "workflow" in options  # It has neither a stream nor checkpoints.
    names = st.sampled_from([*OPERATIONS, *([] if is_workflow else ["yield"] * 3)])
    program = Program(
        before=draw(st.lists(names, max_size=1)),
        loop=draw(st.lists(names, min_size=1, max_size=3)),
        after=draw(st.lists(names, max_size=1)),
        epochs=draw(st.sampled_from([3, 2])),
        interval=None if is_workflow else draw(st.sampled_from([1, 1, 1, 2, None])),
        layout=draw(st.sampled_from(["time", "link", "name"])),
    )
    if draw(st.booleans()):  # Equal calls before and in the loop are the hardest to tell apart.
        program.before.append(program.loop[0])
    if program.interval == 1 and not {"yield", "now"} & set(program.loop):  # Inside a step, now() is not stored.
        program.loop_in_step = draw(st.sampled_from([False, False, True]))
    used = {*program.before, *program.loop, *program.after}
    generators = ["generator"] if used & OWN_EVENT_LOOP else ["generator", "async_generator"]
    function = draw(st.sampled_from(generators)) if "yield" in used else "function"
    points = [label for event, label, _ in run_plain(program, PlainJob()).ledger if event == "reached"]
    interruptions = st.builds(
        Interruption,
        how=st.sampled_from(HOWS),
        point=st.sampled_from(points[::-1]),  # Hypothesis favors the first, before which nothing has happened.
        visit=st.sampled_from([1, 1, 1, 2]),
        delay=st.sampled_from([0.0003, 0.001, 0.003, 0.01, 0.03]),
    )
    program.interruptions = draw(st.lists(interruptions, min_size=1, max_size=3))
    program.interruptions[0].visit = 1  # Only a replay visits a point twice.
    for each in program.interruptions:
        if is_workflow and each.how in {"raise", "fail"}:
            each.visit = 1  # A workflow that ends in the middle of its replay fails with StepChanged, by design.
    return Case(program, function, options, signals_late=draw(st.booleans()))


def draw_cases(number, count):
    """Return the cases of a seed, so that they can run concurrently. They are small enough without shrinking."""
    drawn = []

    @seed(choose_seed(number))
    @settings(
        max_examples=count + SIMPLEST, phases=[Phase.generate], database=None, suppress_health_check=list(HealthCheck)
    )
    @given(cases())
    def collect(case):
        drawn.append(case)

    # Otherwise, most cases would be slight variations of another. Hypothesis has no setting for this.
    with mock.patch.object(ConjectureRunner, "generate_mutations_from"):
        collect()
    return drawn[SIMPLEST:]
