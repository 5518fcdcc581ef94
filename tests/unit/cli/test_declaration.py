"""What commands read in the source of a function, without running it."""

import datetime as dt
import textwrap
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from blixard import Image, Limit, RetryPolicy, Share
from blixard.cli.run.declaration import UNREADABLE, Declaration, read_declaration
from blixard.cli.run.target import parse_target
from blixard.errors import InvalidRequest

HEAD = """
import datetime as dt, os, socket, blixard, requests
from datetime import timedelta
from zoneinfo import ZoneInfo
from blixard import App, RetryPolicy as Policy
raise SystemExit("the file was run")
app = App("x")
MINUTE = 60
"""


def read(source, member="work"):
    Path("jobs.py").write_text(HEAD + textwrap.dedent(source))
    return read_declaration(parse_target([f"jobs.py:{member}"], None))


@pytest.fixture(autouse=True)
def modules(here):
    (here / "shop").mkdir()
    (here / "shop/__init__.py").write_text("from .base import typed\n")
    (here / "shop/base.py").write_text('import blixard\ntyped = blixard.App("x", encoding="typed", token="t")\n')
    (here / "shop/tasks.py").write_text("from . import typed\n@typed.job(timeout=7)\ndef work(): ...\n")
    (here / "settings.py").write_text("LIMIT: int = 5\nclass Busy(Exception): ...\nERRORS = (Busy, IOError)\n")


@pytest.mark.parametrize(
    ("before", "expression", "value"),
    [
        ("", "2 * MINUTE - 2**3 + (1 << 2) / -4", 111),
        ("", 'f"every-{MINUTE}" + "s"', "every-60s"),
        ("A = ['a']", "[*A, 'b'] + A", ["a", "b", "a"]),
        ("A = {'a': '1'}", "{**A, 'b': '2'} | dict(c='3')", {"a": "1", "b": "2", "c": "3"}),
        ("", "2 * timedelta(days=1)", dt.timedelta(days=2)),
        ("", "dt.datetime(2100, 1, 1, tzinfo=ZoneInfo('UTC'))", dt.datetime(2100, 1, 1, tzinfo=ZoneInfo("UTC"))),
        ("", "Policy(retries=2, delay=MINUTE)", RetryPolicy(retries=2, delay=60)),
        ("", "[blixard.Limit('api', key='a'), blixard.Share('a', 2)]", [Limit("api", "a"), Share("a", 2)]),
        ("", "blixard.Image(packages=['rich'])", Image(packages=["rich"])),
        ("", "blixard.Isolation.MAXIMUM", "maximum"),
        ("import settings", "settings.LIMIT", 5),
        ("from settings import LIMIT as L", "L", 5),
        ("from settings import *", "LIMIT", 5),
        ("MINUTE = MINUTE + 1", "MINUTE", 61),
        ("if __name__ == '__main__': MINUTE = 1", "MINUTE", 60),
        ("", "int(os.environ['T'])", UNREADABLE),
        ("", "requests.Timeout", UNREADABLE),
        ("from elsewhere import LIMIT", "LIMIT", UNREADABLE),
        ("if os.name: MINUTE = 1", "MINUTE", UNREADABLE),
        ("MINUTE += 1", "MINUTE", UNREADABLE),
        ("MINUTE, _ = 1, 2", "MINUTE", UNREADABLE),
        ("for MINUTE in range(3): pass", "MINUTE", UNREADABLE),
        ("def f():\n global MINUTE", "MINUTE", UNREADABLE),
        ("A = []\nA.append(1)", "A", UNREADABLE),
        ("A = {}\nA['a'] = 1", "A", UNREADABLE),
        ("", "{1: 'a'}", UNREADABLE),
        ("", "1 / 0", UNREADABLE),
        ("", "9 ** 9 ** 9", UNREADABLE),
        ("", "'a' * 10 ** 12", UNREADABLE),
        ("", "'%999999999999d' % 1", UNREADABLE),
        ("A = [1]\n" + "A = A + A\n" * 60, "A", UNREADABLE),
        ("from jobs import LOOP", "LOOP", UNREADABLE),
    ],
)
def test_constant_expressions_are_evaluated(before, expression, value):
    source = f"{before}\n@app.job(timeout={expression})\ndef work(): ...\nMINUTE = 0\n"
    assert read(source).options == {"timeout": value}


@pytest.mark.parametrize(
    ("expression", "names"),
    [
        ("ValueError", "ValueError"),
        ("[socket.timeout, requests.exceptions.Timeout, 'ExitCode:75']", ["TimeoutError", "Timeout", "ExitCode:75"]),
        ("ERRORS", ("Busy", "OSError")),
        ("requests.RETRYABLE", UNREADABLE),
        ("print", UNREADABLE),
    ],
)
def test_exceptions_are_read_as_names(expression, names):
    source = f"from settings import ERRORS\n@app.job(retry_on={expression})\ndef work(): ..."
    assert read(source).options == {"retry_on": names}


@pytest.mark.parametrize(
    ("source", "options"),
    [
        ("def work(): ...", {}),
        ("@cached\n@app.job\ndef work(): ...", {}),
        ("app = make_app()\n@app.job(timeout=5)\n@cached\nasync def work(): ...", {"timeout": 5}),
        ("from shop import typed\n@typed.job\ndef work(): ...", {"encoding": "typed"}),
        ("import shop.base\n@shop.base.typed.job(encoding='json')\ndef work(): ...", {"encoding": "json"}),
        ("app = App('x', installed=True, server='elsewhere')\n@app.job\ndef work(): ...", {"installed": True}),
        ("from blixard.django import app\n@app.job\ndef work(): ...", {"installed": True}),
        ("from shop.tasks import work", {"encoding": "typed", "timeout": 7}),
        ("O = dict(timeout=5, nice=f())\n@app.job(**O)\ndef work(): ...", {"timeout": 5, "nice": UNREADABLE}),
        ("slow = app.job(timeout=5)\n@slow\ndef work(): ...", {"timeout": 5}),
        ("job = partial(app.job, nice=1)\n@job(timeout=5)\ndef work(): ...", {"nice": 1, "timeout": 5}),
        ("def f(): ...\nwork = app.job(f, nice=1, timeout=1).options(timeout=5)", {"nice": 1, "timeout": 5}),
        ("if a:\n @app.job(nice=1, timeout=5)\n def work(): ...\nelse:\n work = app.job(f, nice=1)",
         {"nice": 1, "timeout": UNREADABLE}),
        ("from flask_rq2 import RQ\nrq = RQ()\n@rq.job(result_ttl=5)\ndef work(): ...", {}),
    ],
)  # fmt: skip
def test_the_options_of_the_decorator_and_the_app_are_found(source, options):
    assert read(source).options == options


@pytest.mark.parametrize("module", ["..settings", "linked"])
def test_constants_outside_the_codes_directory_are_not_read(here, module):
    (here / "clone").mkdir()
    (here / "clone/linked.py").symlink_to(here / "settings.py")
    (here / "clone/jobs.py").write_text(f"from {module} import LIMIT\n@app.job(nice=LIMIT)\ndef work(): ...\n")
    assert read_declaration(parse_target(["clone/jobs.py:work"], None)).options == {"nice": UNREADABLE}


def test_a_method_has_options_too():
    assert read("class Shop:\n @app.job(timeout=5)\n def work(): ...", "Shop.work").options == {"timeout": 5}


def test_unknown_keywords_are_refused():
    with pytest.raises(InvalidRequest, match="known only at runtime"):
        read("@app.job(**load())\ndef work(): ...")


@pytest.mark.parametrize(
    ("body", "is_generator"),
    [
        ("return lambda: (yield)", False),
        ("def inner(): yield 1", False),
        ("if x: yield 1", True),
        (f"return {' + '.join(['x'] * 2000)}", False),
    ],
    ids=["lambda", "nested", "own", "long formula"],
)
def test_a_generator_is_recognized(body, is_generator):
    assert read(f"def work(x):\n {body}") == Declaration(is_generator=is_generator)
