"""Cells of Python code in sandboxes, as programs use them."""

from __future__ import annotations

import io
import json
import threading
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from blixard import Client, Sandbox, errors, open_client
from blixard.domain.rules.limits import MAX_CELL_CODE_BYTES, MAX_CELL_RESULT_BYTES, MAX_IMAGE_PIXELS
from tests.integration.terminal_rig import Terminal
from tests.support.shell import environment, run
from tests.waiting import until


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with Client(lambda: open_client(data_dir=tmp_path_factory.mktemp("cells"))) as made:
        yield made


@pytest.fixture
def box(client: Client) -> Iterator[Sandbox]:
    with Sandbox.create(client=client) as made:
        yield made


def test_variables_stay_and_the_last_value_is_shown(box: Sandbox) -> None:
    first = box.run_code("import sys\nx = 20\nprint('out')\nprint('err', file=sys.stderr)\nx + 22")
    assert (first.text, first.html, first.stdout, first.stderr) == ("42", None, "out\n", "err\n")
    assert (first.error, first.problem, first.fresh) == (None, None, None)
    assert box.run_code("x = x + 1").text is None
    assert box.run_code("x;").text is None
    assert box.run_code("async def later():\n    return x\nawait later()").text == "21"


def test_signs_that_end_lines_elsewhere_stay_in_texts(box: Sandbox) -> None:
    text = "a\x0b\x0c\x1c\x85\u2028z"
    assert box.run_code(f's = \'{text}\'; t = """{text}"""\r\n!true\rascii((s, t))').text == repr(ascii((text, text)))
    failed = box.run_code(f"'{text}'\n1 / 0").error
    assert failed is not None
    assert "    1 / 0" in failed.traceback.split("\n")


def test_an_error_is_told_and_nothing_is_lost(box: Sandbox) -> None:
    failed = box.run_code("x = 1\ndef divide():\n    return x / 0\ndivide()").error
    assert failed is not None
    assert (failed.name, failed.value) == ("ZeroDivisionError", "division by zero")
    assert failed.traceback.splitlines()[1:6] == [
        '  File "<cell 1>", line 4, in <module>',
        "    divide()",
        "    ~~~~~~^^",
        '  File "<cell 1>", line 3, in divide',
        "    return x / 0",
    ]
    assert box.run_code("x").text == "1"


@pytest.mark.parametrize("code", ["await no()", "x = (", "%timeit 1", "input()", "display(Bad())", "%%bash\nfalse"])
def test_no_traceback_shows_our_own_code(client: Client, code: str) -> None:
    with Sandbox.create(client=client) as box:
        box.run_code("class Bad:\n    def __repr__(self): 1 / 0\nasync def no(): 1 / 0")
        failed = box.run_code(code).error
        assert failed is not None
        assert "<cell 2>" in failed.traceback
        assert "blixard" not in failed.traceback
        assert "asyncio" not in failed.traceback


def test_a_missing_package_is_told_with_what_installs_it(box: Sandbox) -> None:
    failed = box.run_code("import no_such_package").error
    assert failed is not None
    assert "`blixard image build --with`" in failed.traceback


def test_tables_are_shown(box: Sandbox) -> None:
    table = box.run_code("import pandas as pd\ntable = pd.DataFrame({'month': [1, 2], 'sold': [3, 5]})\ntable")
    assert table.text is not None
    assert table.text.split() == ["month", "sold", "0", "1", "3", "1", "2", "5"]
    assert "<td>5</td>" in (table.html or "")


def test_figures_are_shown_once_and_not_too_large(box: Sandbox) -> None:
    box.run_code("import pandas as pd\ntable = pd.DataFrame({'month': [1, 2], 'sold': [3, 5]})")
    drawn = box.run_code(
        "import matplotlib.pyplot as plt\nprint(1)\nplt.plot([1]); plt.show()\nprint(2)\n"
        "table.plot(figsize=(200, 2))\n'end'"
    )
    assert (drawn.text, drawn.stdout, drawn.stderr) == ("'end'", "1\n2\n", "")
    small, wide = ([int.from_bytes(image[place : place + 4]) for place in (16, 20)] for image in drawn.images)
    assert small[0] > small[1] > 300
    assert MAX_IMAGE_PIXELS / 2 < wide[0] <= MAX_IMAGE_PIXELS
    assert box.run_code("plt.get_fignums()").images == []


def test_a_cell_without_end_is_interrupted_and_variables_stay(box: Sandbox) -> None:
    box.run_code("x = 1")
    stopped = box.run_code("while True: pass", timeout=0.2)
    assert stopped.problem == "it timed out after 200 ms"
    assert stopped.error is not None
    assert stopped.error.name == "KeyboardInterrupt"
    assert box.run_code("import os\nos.system('sleep 1000')", timeout=0.2).problem == stopped.problem
    assert (box.run_code("x").text, box.run_code("x").fresh) == ("1", None)


def test_one_that_does_not_heed_an_interrupt_is_ended(box: Sandbox) -> None:
    box.run_code("import time")  # so that the next one has begun when it is interrupted
    code = "while True:\n    try: time.sleep(1)\n    except KeyboardInterrupt: pass"
    assert "Variables were lost" in (box.run_code(code, timeout=1).problem or "")
    assert "ignored an interrupt" in (box.run_code("1").fresh or "")


def test_one_that_eats_all_memory_takes_no_other_context_along(client: Client) -> None:
    with Sandbox.create(client=client, memory_mb=256) as box:
        box.run_code("x = 1", context="other")
        eaten = box.run_code("x = 1\ntaken = bytearray(1 << 30)")
        assert eaten.problem or (
            eaten.error and eaten.error.name == "MemoryError"
        )  # the second where limits are of processes
        again = box.run_code("'x' in globals()")
        assert (again.text == "True") == (again.fresh is None)
        assert box.run_code("x", context="other").text == "1"


def test_an_interpreter_that_ends_is_told_and_the_next_cell_gets_another(box: Sandbox) -> None:
    ended = box.run_code("print('last words')\nimport os\nos._exit(3)")
    assert ended.stdout == "last words\n"
    assert "the interpreter exited with code 3" in (ended.problem or "")
    again = box.run_code("'os' in globals()")
    assert (again.text, again.fresh) == ("False", "the interpreter exited with code 3")
    assert box.run_code("1").fresh is None


def test_a_pause_ends_interpreters_politely_and_is_told(client: Client) -> None:
    box = Sandbox.create("paused", client=client)
    box.run_code("file = open('note', 'w')\nfile.write('kept')")
    box.pause()
    again = box.run_code("open('note').read()")
    assert (again.text, again.fresh) == ("'kept'", "the sandbox was paused: on request")
    box.kill()


def test_an_interpreter_ends_as_python_does(client: Client) -> None:
    box = Sandbox.create("ended", client=client)
    box.run_code(
        "import atexit, gzip, threading, time\n"
        "def write(name):\n    time.sleep(0.3)\n    open(name, 'w').write(name)\n"
        "file = gzip.open('packed', 'wt'); file.write('kept')\n"
        "threading.Thread(target=write, args=['thread']).start()\n"
        "atexit.register(write, 'handler')"
    )
    box.pause()
    again = box.run_code("import gzip\ngzip.open('packed', 'rt').read(), open('thread').read(), open('handler').read()")
    assert again.text == "('kept', 'thread', 'handler')"
    box.kill()


def test_processes_find_the_functions_of_a_cell(box: Sandbox) -> None:
    assert box.run_code("import multiprocessing\nmultiprocessing.get_start_method(allow_none=True)").text is None
    made = box.run_code(
        "from concurrent.futures import ProcessPoolExecutor\nfrom multiprocessing import Pool\n"
        "def double(x): return 2 * x\n"
        "with Pool(2) as pool: first = pool.map(double, range(3))\n"
        "with ProcessPoolExecutor(2) as pool: second = list(pool.map(double, range(3)))\n"
        "first, second",
        timeout=60,
    )
    assert (made.problem, made.text) == (None, "([0, 2, 4], [0, 2, 4])")


def test_contexts_are_apart_and_run_one_cell_at_a_time(box: Sandbox) -> None:
    box.run_code("x = 1", context="a")
    assert box.run_code("'x' in globals()", context="b").text == "False"
    running = threading.Thread(target=box.run_code, args=("open('begun', 'w')\nwhile True: pass",))
    running.start()
    until(lambda: "begun" in [entry.name for entry in box.files.list()], "the cell begins")
    with pytest.raises(errors.Conflict, match="is still running in context 'main'"):
        box.run_code("1")
    box.end_context()
    running.join()
    assert box.run_code("1").fresh == "the context was stopped"
    assert box.run_code("x", context="a").text == "1"


def test_what_is_too_much_is_refused_or_left_out(box: Sandbox) -> None:
    with pytest.raises(errors.LimitExceeded, match="MAX_CELL_CODE_BYTES"):
        box.run_code("#" * (MAX_CELL_CODE_BYTES + 1))
    shown = box.run_code(f"display('x' * 9_000_000, 'y' * 9_000_000)\n'z' * {MAX_CELL_RESULT_BYTES - 9_001_000}")
    assert [one.data["text/plain"][1] for one in shown.shown] == ["x", "z"]
    assert "write it to a file" in shown.stderr


def test_what_is_no_image_is_shown_as_text(box: Sandbox) -> None:
    odd = box.run_code(
        "class Odd:\n    def __getattr__(self, name): return lambda: 'odd'\n    def __repr__(self): return 'Odd'\nOdd()"
    )
    assert (odd.text, odd.html, odd.images) == ("Odd", "odd", [])


def test_lines_of_notebooks_work(box: Sandbox) -> None:
    wheel = io.BytesIO()
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("tiny.py", "size = 1\n")
        archive.writestr("tiny-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: tiny\nVersion: 1\n")
        archive.writestr(
            "tiny-1.dist-info/WHEEL", "Wheel-Version: 1.0\nGenerator: test\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
        )
        archive.writestr("tiny-1.dist-info/RECORD", "tiny.py,,\n")
    box.files.write("tiny-1-py3-none-any.whl", wheel.getvalue())
    done = box.run_code(
        "text = '''\n!no command\n'''\n%pip install -q --no-index --no-deps tiny-1-py3-none-any.whl\n"
        "if text:\n    !echo it\\'s $((1 + 1))\n"
        "%cd /tmp\nimport os, tiny\nos.getcwd(), tiny.size, text"
    )
    assert (done.text, done.stdout) == ("('/tmp', 1, '\\n!no command\\n')", "it's 2\n"), done
    assert box.run_code("%%bash\n[[ -d /work ]] && echo yes").stdout == "yes\n"


def test_a_cell_that_forks_has_one_end(box: Sandbox) -> None:
    code = "import os\nif (pid := os.fork()) == 0:\n    print('child')\nelse:\n    os.waitpid(pid, 0)\n'end'"
    assert box.run_code(code).text == "'end'"
    assert box.run_code("pid > 0").text == "True"


def test_output_comes_as_it_is_written(box: Sandbox) -> None:
    seen: list[str] = []

    def hear(text: str) -> None:
        seen.append(text)
        box.files.write("go", "")

    box.run_code("import os\nprint('one')\nwhile not os.path.exists('go'): pass\nprint('two')", on_output=hear)
    assert "".join(seen) == "one\ntwo\n"


@pytest.mark.release
def test_the_command_line_passes_on_what_the_code_says(tmp_path: Path) -> None:
    run(tmp_path, "sandbox", "create", "report")
    done = run(tmp_path, "sandbox", "code", "report", "print(1)\n20 + 22")
    assert (done.stdout, done.stderr, done.returncode) == ("1\n42\n", "", 0)
    failed = run(tmp_path, "sandbox", "code", "report", "--json", "1 / 0")
    assert (json.loads(failed.stdout)["error"]["name"], failed.returncode) == ("ZeroDivisionError", 1)
    assert run(tmp_path, "sandbox", "code", "report", "import sys; sys.exit(3)").returncode == 3
    assert run(tmp_path, "sandbox", "code", "report", "import sys; sys.exit(-1)").returncode == 255
    assert run(tmp_path, "sandbox", "code", "report", "while True: pass", "--timeout", "0.1s").returncode == 124

    picture = "class Red:\n    def _repr_png_(self): return b'png'\nRed()"
    for _ in range(2):
        run(tmp_path, "sandbox", "code", "report", picture, "--images", "out")
    assert {path.name: path.read_bytes() for path in (tmp_path / "out").iterdir()} == {
        "figure-1.png": b"png",
        "figure-2.png": b"png",
    }


def test_a_person_types_code_line_by_line(tmp_path: Path) -> None:
    run(tmp_path, "sandbox", "create", "report")
    terminal = Terminal(tmp_path, environment(tmp_path), "sandbox", "code", "report")
    for line in ("def double(x):", "    return 2 * x", "", "double(21)"):
        terminal.type(line)
    terminal.until("\n42")
    for line in ("if double:", "    print('begun')", "    while True: pass", ""):
        terminal.type(line)
    terminal.until("\nbegun")
    terminal.type("\x03")
    terminal.until("\nKeyboardInterrupt")
    terminal.type("double(30)")
    terminal.until("\n60")
    terminal.type("exit()")
    assert terminal.close() == 0
