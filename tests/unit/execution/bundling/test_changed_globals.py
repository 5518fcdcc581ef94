"""The check reports a global exactly if a fresh import, as in a job, gives another result."""

import importlib
import sys
import textwrap
import types

import pytest

from blixard.execution.bundling.changed_globals import GlobalsCheck

READ = "\ndef f(): return X"
SETTER = "X = 1\ndef configure():\n    global X\n    X = 2"
CONFIG = "import os\nDB = os.getenv('SHOP_DB')\nTABLE = {}\n" + SETTER
OBJECT = """
class Base:
    level = 1
    def __init__(self): self.a, self.b, self.items, self.cache = 1, 1, [], None
    def set(self, value): self.a = value
    def configure(self): self.set(2)
    def push(self): self.items.append(1)
    def load(self, **values):
        for name in values: setattr(self, name, values[name])
    def get(self):
        self.cache = self.cache or 5
        return self.a + self.cache
    @classmethod
    def promote(cls): cls.level += 1
class C(Base): pass
c = C()
def f(): return """
CASES = [
    (OBJECT + "c.a", "c.set(2)", "c"),
    (OBJECT + "c.b", "c.set(2)", ""),
    (OBJECT + "c.get()", "c.configure()", "c"),
    (OBJECT + "c.get()", "c.get(); c.push()", ""),
    (OBJECT + "vars(c)", "c.push()", "c"),
    (OBJECT + "c.items", "c.items.append(1)", "c"),
    (OBJECT + "c.b", "c.load(b=2)", "c"),
    (OBJECT + "c.b", "setattr(c, 'b', 2)", "c"),
    (OBJECT + "C.level", "C.promote()", "C"),
    (OBJECT + "c.a\nc.set(2)", "c.get()", ""),
    (OBJECT + "c.a\nc.set(os.getenv('SHOP_DB'))", "pass", "c"),
    ("def f(a=1, db=os.getenv('SHOP_DB')): return db", "pass", "f(db=…)"),
    ("X = sys.argv[1:]\ndef g(*, words=X): return words\ndef f(): return g()", "pass", "g(words=…)"),
    ("X = 1\ndef f(a=X, b=os.getenv('SHOP_PASSED')): return a, b", "X = 2", ""),
    ("def main(words=sys.argv): pass\ndef f(): return 1", "main()", ""),
    ("X = 'production'" + READ, "X = 'staging'", "X"),
    ("X = 'production'" + READ, "X = 'production'", ""),
    ("X = str(1)" + READ, "X = '2'", "X"),
    (READ, "for X in [1]: pass", "X"),
    (SETTER + READ, "configure()", "X"),
    (SETTER + READ, "pass", ""),
    (SETTER + "\nconfigure()" + READ, "pass", ""),
    ("X = {'n': 1}" + READ, "X['n'] = 2", "X"),
    ("X = []\ndef main(): X.append(1)" + READ, "main()", "X"),
    ("X = []\ndef fill(items): items.append(1)" + READ, "fill(X)", "X"),
    ("X = []\ndef fill(items): items.append(1)\nfill(X)" + READ, "len(X)", ""),
    ("X = 1\ndef f(X=3): return [X for X in [X]]", "X = 2", ""),
    ("X = 1\nclass A:\n    def get(self): return X\na = A()\ndef f(): return a.get()", "X = 2", "X"),
    ("X = 1\ndef add(g): return functools.wraps(g)(lambda: g() + X)\n@add\ndef f(): return 0", "X = 2", "X"),
    ("class C:\n    a = b = 1\ndef f(): return C.a", "C.a = 2", "C"),
    ("class C:\n    a = b = 1\ndef f(): return C.a", "C.b = 2", ""),
    ("X = None\ndef f():\n    global X\n    X = X or 5\n    return X", "f()", ""),
    ("X = {}\ndef f(): return X.setdefault(1, 2)", "f()", ""),
    ("X = {}\ndef f(): return X.setdefault(1, 2)", "X[1] = 3", "X"),
    ("X = {'db': os.getenv('SHOP_DB')}\ndef f(): return X.pop('db')", "pass", "X"),
    ("X = []\ndef register(g): X.append(1)\n@register\ndef a(): pass" + READ, "pass", ""),
    ("import shop_config\ndef f(): return shop_config.X", "shop_config.configure()", "X"),
    ("import shop_config\nfrom shop_config import X" + READ, "shop_config.X = 2", ""),
    ("from shop_config import X" + READ, "X = 2", "X"),
    (
        "def f():\n    from shop_config import TABLE\n    return TABLE",
        "import shop_config as c; c.TABLE[1] = 2",
        "TABLE",
    ),
    ("X = sys.argv[1] if sys.argv[1:] else 0" + READ, "pass", "X"),
    ("X = 0\nif '--fast' in sys.argv:\n    X = 1" + READ, "pass", "X"),
    ("Y = sys.argv[1:]\nX = 1" + READ, "pass", ""),
    ("Y = os.environ.get('SHOP_DB', '')\nX = Y.upper()" + READ, "pass", "X"),
    ("def env(name): return os.getenv(name)\nX = env('SHOP_DB')" + READ, "pass", "X"),
    ("X = 1\ndef load():\n    global X\n    X = os.getenv('SHOP_DB')\nload()" + READ, "pass", "X"),
    ("from shop_config import DB\ndef f(): return DB", "pass", "DB"),
    ("def f():\n    from shop_config import DB\n    return DB", "pass", "DB"),
    ("class C:\n    a = os.getenv('SHOP_DB')\n    b = 1\ndef f(): return C.a", "pass", "C"),
    ("class C:\n    a = os.getenv('SHOP_DB')\n    b = 1\ndef f(): return C.b", "pass", ""),
    ("class C:\n    a: str = os.getenv('SHOP_DB')\nc = C()\ndef f(): return c.a", "pass", "c"),
    ("X = os.getenv('SHOP_DB', 'staging'), os.getenv('SHOP_UNSET'), os.environ['SHOP_PASSED']" + READ, "pass", ""),
    ("os.environ['SHOP_DB'] = 'own'\nX = os.environ['SHOP_DB']" + READ, "pass", ""),
]


@pytest.fixture
def run_main(tmp_path, monkeypatch):
    (tmp_path / "shop_config.py").write_text(CONFIG)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "argv", ["shop_main.py", "--fast"])
    monkeypatch.setenv("SHOP_DB", "staging")
    monkeypatch.setenv("SHOP_PASSED", "1")

    def run(source):
        main = types.ModuleType("__main__")
        main.__file__ = str(tmp_path / "shop_main.py")
        (tmp_path / "shop_main.py").write_text(source)
        monkeypatch.setitem(sys.modules, "__main__", main)
        exec(compile(source, main.__file__, "exec"), vars(main))
        return main

    yield run
    for name in ("shop_main", "shop_config"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(("module", "block", "name"), CASES)
def test_against_a_fresh_import(run_main, monkeypatch, module, block, name):
    main = run_main(
        f"import functools, os, sys\n{module}\nif __name__ == '__main__':\n{textwrap.indent(block, '    ')}"
    )
    reported = [each.subject.split()[1] for each in GlobalsCheck.of_function(main.f).find_differences({"SHOP_PASSED"})]
    direct = main.f()
    sys.modules.pop("shop_config", None)
    monkeypatch.setattr(sys, "argv", [""])
    monkeypatch.delenv("SHOP_DB")
    try:
        differs = importlib.import_module("shop_main").f() != direct
    except NameError:
        differs = True
    assert (reported, differs) == (name.split(), bool(name))


# Without an import, an object's class is unknown, and so is what its methods change.
@pytest.mark.parametrize(("module", "name"), [(a, c) for a, b, c in CASES if b == "pass" and not a.startswith(OBJECT)])
def test_variables_are_found_without_an_import(run_main, tmp_path, module, name):
    (tmp_path / "shop_main.py").write_text(f"import functools, os, sys\n{module}\nraise SystemExit")
    found = GlobalsCheck.of_source(tmp_path / "shop_main.py", "f").find_differences({"SHOP_PASSED"})
    is_from_variable = "SHOP_DB" in module or "import DB" in module
    assert [each.subject.split()[1] for each in found if each.variable] == (name.split() if is_from_variable else [])


def test_a_terminal_is_not_a_difference(run_main, monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    assert not GlobalsCheck.of_function(run_main("import os\nX = os.getenv('TERM')" + READ).f).find_differences(())


def test_a_change_between_submissions(run_main):
    main = run_main("X = 1" + READ)
    check = GlobalsCheck.of_function(main.f)
    assert not check.find_differences(())
    main.X = 2
    assert check.find_differences(())
    main.X = 1
    assert not check.find_differences(())


PARSER = """
import argparse, os, pathlib
parser = argparse.ArgumentParser()
parser.add_argument("-e", "--epochs", type=int, default=1)
parser.add_argument("-v", "--verbose", action="store_true")
parser.add_argument("--out-dir", type=pathlib.Path, default="runs")
parser.add_argument("--seed", type=int, default=len("seed"))
parser.add_argument("--cache", action=argparse.BooleanOptionalAction, default=True)
parser.add_argument("--quiet", dest="level", action="store_const", const=0, default=1)
parser.add_argument("name", nargs="?", default="all")
"""
SHAPES = [
    PARSER + "args = parser.parse_args()\ndef f(): return args.{}",
    PARSER + "args, _ = parser.parse_known_args()\nX = [args.{}]\ndef f(): return X",
    "def parse():"
    + textwrap.indent(PARSER, " ")
    + " return parser.parse_args()\nargs = parse()\ndef f(): return args.{}",
]
COMMAND_LINES = [
    "",
    "--epochs 1 --out-dir runs all",
    "--epochs 50",
    "--ep=50",
    "-ve50",
    "--verbose",
    "--out-dir other",
    "--seed 7",
    "--no-cache",
    "--quiet",
    "one",
]


@pytest.mark.parametrize("shape", SHAPES, ids=["namespace", "derived", "function"])
@pytest.mark.parametrize("read", ["epochs", "verbose", "out_dir", "seed", "cache", "level", "name", "__dict__"])
def test_only_a_parsed_option_that_differs_is_reported(run_main, monkeypatch, shape, read):
    def run(line):
        monkeypatch.setattr(sys, "argv", ["shop_main.py", *line.split()])
        function = run_main(shape.format(read)).f
        return function(), bool(GlobalsCheck.of_function(function).find_differences(()))

    in_job, _ = run("")
    for line in COMMAND_LINES:
        direct, is_reported = run(line)
        assert is_reported == (direct != in_job), line


def test_the_default_of_an_option_may_come_from_a_variable(run_main, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["shop_main.py"])
    source = PARSER + "parser.add_argument('--db', default=os.getenv('SHOP_DB'))\nargs = parser.parse_args()\n"
    main = run_main(source + "def f(): return args.db\ndef g(): return args.seed")
    assert [each.variable for each in GlobalsCheck.of_function(main.f).find_differences(())] == ["SHOP_DB"]
    assert not GlobalsCheck.of_function(main.g).find_differences(())
