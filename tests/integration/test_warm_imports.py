"""A job gives the same result whether it imports its module itself, or finds it in a warm process."""

import json
import random

import numpy as np
import pytest

from blixard.domain.outcome import OutcomeKind
from blixard.execution.backends.executor.process_state import MAX_GROWTH_KB
from tests.support.warm_functions import Function, any_backend, backend, place

__all__ = ["any_backend", "backend", "place"]
both_kinds = pytest.mark.parametrize("warm", [True, "fork"])
IMPORTED = "import time\nIMPORTED = time.time_ns()\n"
NOTICE = "warm process is exiting"


async def run(function, count=3):
    """Return the results and the standard error of some jobs."""
    ends = [await function.end(function.execution()) for _ in range(count)]
    assert all(outcome.kind is OutcomeKind.COMPLETED for outcome, _ in ends), ends
    return [json.loads(bytes(outcome.result)) for outcome, _ in ends], [observer.stderr for _, observer in ends]


WRITES_FILES = """
import os, pathlib, tempfile
directory = tempfile.TemporaryDirectory()
parents = directory.name, tempfile.mkdtemp(), os.getcwd(), os.environ["HOME"]
paths = [pathlib.Path(parent, "words") for parent in parents]
for path in paths:
    path.write_text("apple")
os.environ["SET_BY_IMPORT"] = "yes"

def read():
    found = [path.read_text() for path in paths], os.listdir(directory.name), os.environ.get("SET_BY_IMPORT")
    pathlib.Path(directory.name, "scratch").touch()
    return found
"""
FILES = [["apple"] * 4, ["words"], "yes"]


@both_kinds
async def test_files_of_an_import_live_as_long_as_the_module(any_backend, place, warm):
    source = f"{IMPORTED}{WRITES_FILES}\ndef job(): return IMPORTED, read()"
    results, _ = await run(Function(any_backend, place, source, warm=warm))
    assert results == [[results[0][0], FILES]] * 3


async def test_so_do_those_of_an_import_inside_the_function(any_backend, place):
    source = f"""{IMPORTED}
import os
def job():
    found = os.path.exists("before"), os.path.exists("after"), "SET_BY_JOB" in os.environ
    open("before", "w").close()
    os.environ["SET_BY_JOB"] = "yes"
    import words
    open("after", "w").close()
    return IMPORTED, words.read(), any(found)
"""
    function = Function(any_backend, place, source)
    (function.code / "words.py").write_text(WRITES_FILES)
    results, _ = await run(function)
    assert results == [[results[0][0], FILES, False]] * 3


async def test_a_failed_import_inside_the_function_has_only_the_job_s_frames(backend, place):
    function = Function(backend, place, "def job():\n    import broken\n")
    (function.code / "broken.py").write_text("import os\nos.mkdir('made')\n1 / 0\n")
    for _ in range(2):
        outcome, _ = await function.end(function.execution())
        assert (outcome.error.type, outcome.error.traceback.count("File ")) == ("ZeroDivisionError", 2)


@both_kinds
@pytest.mark.parametrize("change", ["path.unlink()", "path.write_text('pear')"])
async def test_a_job_that_changes_a_file_of_the_import_does_not_affect_the_next(backend, place, warm, change):
    source = f"""
import pathlib, tempfile
path = pathlib.Path(tempfile.mkdtemp(), "words")
path.write_text("apple")
def job():
    text = path.read_text()
    {change}
    return text
"""
    results, stderr = await run(Function(backend, place, source, warm=warm))
    assert results == ["apple"] * 3
    assert "which an import had written" in stderr[0]


@both_kinds
async def test_every_job_has_what_the_import_wrote_to_the_output_directory(any_backend, place, warm):
    source = "import os\nos.mkdir('out/plots')\ndef job(): return os.listdir('out')"
    assert (await run(Function(any_backend, place, source, warm=warm)))[0] == [["plots"]] * 3


async def test_a_database_that_the_import_opened_keeps_the_process_warm(any_backend, place):
    source = """
import os, sqlite3
connection = sqlite3.connect(os.path.expanduser("~/cache.db"), isolation_level=None)
connection.executescript("pragma journal_mode=wal; create table calls (n)")
def job():
    return connection.execute("insert into calls values (1)").lastrowid
"""
    assert await run(Function(any_backend, place, source)) == ([1, 2, 3], [""] * 3)


async def test_a_large_model_that_the_first_call_loads_keeps_the_process_warm(backend, place):
    source = f"""{IMPORTED}
import functools
model = functools.cache(lambda: b"x" * {(MAX_GROWTH_KB + 10_000) * 1024})
def job(): return model() and IMPORTED
"""
    assert len(set((await run(Function(backend, place, source)))[0])) == 1


OPENMP = f"""{IMPORTED}
import ctypes
openmp = ctypes.CDLL("libgomp.so.1")
def count_threads():
    threads = []
    openmp.GOMP_parallel(ctypes.CFUNCTYPE(None, ctypes.c_void_p)(lambda _: threads.append(1)), None, 2, 0)
    return len(threads)
count_threads()
def job(): return count_threads(), IMPORTED
"""


@both_kinds
async def test_native_threads_rule_out_forks_but_not_a_warm_process(backend, place, warm):
    results, stderr = await run(Function(backend, place, OPENMP, warm=warm, timeout=30.0))
    assert [threads for threads, _ in results] == [2] * 3
    assert len({imported for _, imported in results}) == (3 if warm == "fork" else 1)
    assert ["started a native thread" in text for text in stderr] == [warm == "fork", False, False]


async def test_threads_with_warnings_as_errors(backend, place):
    """Since Python 3.15, a fork beside threads then raises an error."""
    source = f"{OPENMP}import warnings\nwarnings.simplefilter('error')"
    _, (stderr,) = await run(Function(backend, place, source, warm="fork", timeout=30.0), 1)
    assert "started a native thread" in stderr


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        ("import mmap\nshared = mmap.mmap(-1, 8)", "mapped shared memory"),
        ("import os\nos.posix_spawnp('sleep', ['sleep', '0'], os.environ)", "started a process"),
        ("import numpy\nnumbers = numpy.random.default_rng(int(time.time()))", "random number generator"),
        ("import random\nrandom.seed(time.time_ns())", "computed value"),
        ("import apsw", "native code"),
    ],
)
async def test_state_that_forks_would_share_is_named_once(backend, place, state, reason):
    source = f"{IMPORTED}{state}\ndef job(): return IMPORTED"
    results, stderr = await run(Function(backend, place, source, warm="fork"), 2)
    assert len(set(results)) == 2
    assert [(NOTICE in text, reason in text) for text in stderr] == [(True, True), (False, False)]


async def test_only_a_function_that_asked_to_be_warm_is_told_why_it_is_not(any_backend, place, caplog):
    source = "import atexit\natexit.register(int)\ndef job(): pass"
    _, stderr = await run(Function(any_backend, place, source))
    assert [text.count("the job registered exit handlers") for text in stderr] == [1, 0, 0]
    assert (await run(Function(any_backend, place, source, warm=False)))[1] == [""] * 3
    assert caplog.text.count(NOTICE) == 1


DRAWS = f"""{IMPORTED}
import random, numpy
{{seed}}
random.random(), numpy.random.random()
def job(): return IMPORTED, random.random(), numpy.random.random()
"""


async def test_forks_repeat_the_numbers_of_a_generator_that_the_module_seeded(any_backend, place):
    source = DRAWS.format(seed="SEED = 4242\n(lambda: random.seed(SEED))(); numpy.random.seed(seed=77)")
    results, _ = await run(Function(any_backend, place, source, warm="fork"))
    own, numpys = random.Random(4242), np.random.RandomState(77)
    own.random(), numpys.random()
    assert results == [[results[0][0], own.random(), numpys.random()]] * 3


@pytest.mark.parametrize("seed", ["", "random.seed(1); random.seed(); numpy.random.seed(None)"])
async def test_forks_draw_other_numbers_from_an_unseeded_generator(backend, place, seed):
    results, _ = await run(Function(backend, place, DRAWS.format(seed=seed), warm="fork"))
    assert [len(set(values)) for values in zip(*results, strict=True)] == [1, 3, 3]


HOOK = """
import atexit, sys, traceback
queue = []
def hook(kind, error, frames):
    queue.append(f"{error} in {[frame.name for frame in traceback.extract_tb(frames)]}")
sys.excepthook = hook
atexit.register(lambda: queue and print(*queue))
"""


@pytest.mark.parametrize("warm", [False, True, "fork"])
async def test_an_exception_reaches_the_excepthook_and_is_flushed(any_backend, place, warm):
    function = Function(any_backend, place, "import tracker\ndef job(): raise ValueError('no')", warm=warm)
    # Exit handlers of the job's own code end a warm process anyway, so this code poses as a library.
    (function.code / "tracker.py").write_text(f"exec(compile({HOOK!r}, '<library>', 'exec'), {{}})")
    for _ in range(2):
        outcome, observer = await function.end(function.execution())
        assert (outcome.error.type, observer.stdout) == ("ValueError", "no in ['job']\n")


@pytest.mark.parametrize(("code", "said"), [("1 / 0", "division by zero in ['<module>']\n"), ("sys.exit(3)", "")])
async def test_the_excepthook_hears_of_a_failed_import_but_not_of_an_exit(backend, place, code, said):
    function = Function(backend, place, f"{HOOK}\n{code}", warm=False)
    _, observer = await function.end(function.execution())
    assert observer.stdout == said
