"""A cached bundle is never stale, and a module is parsed only once."""

from __future__ import annotations

import ast
import importlib
import os
import random
import sys
import time
import types
from pathlib import Path

import pytest

from blixard.execution.bundling import bundler, imports, snapshot
from blixard.execution.bundling.archive import read_files
from blixard.execution.bundling.bundler import Bundler
from blixard.execution.bundling.syntax import find_calls_and_imports

MODULES = [f"shop/part{number}.py" for number in range(20)]
PROJECT = {
    "main.py": "import helper, later, outside, space.first\nimport shop.direct\nfrom shop import named\n",
    "helper.py": "RATE = 1\n",
    "space/first.py": "",
    "shop/__init__.py": "".join(f"from . import {Path(name).stem}\n" for name in MODULES),
    **dict.fromkeys(MODULES, "from shop import *\n"),
}


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.fixture
def root(tmp_path, monkeypatch):
    root = tmp_path.resolve() / "project"
    write(root, PROJECT)
    (tmp_path / "library").mkdir()
    monkeypatch.syspath_prepend(tmp_path / "library")
    with monkeypatch.context() as patch:
        patch.chdir(root)
        yield root


@pytest.fixture
def session(root, monkeypatch):
    """The namespace of an interactive session that has imported the project and defines ``work``."""
    main = types.ModuleType("__main__")
    exec("FACTOR = 1\ndef work():\n    return FACTOR", vars(main))
    monkeypatch.setitem(sys.modules, "__main__", main)
    for name in PROJECT:
        monkeypatch.setitem(sys.modules, f"loaded {name}", types.SimpleNamespace(__file__=str(root / name)))
    return main


@pytest.fixture(params=["script", "session"])
def bundle(request, root):
    """A function that returns the files of the project's bundle, always from the same ``Bundler``."""
    shared = Bundler()
    if request.param == "script":
        return lambda: read_files(shared.bundle_script(root / "main.py").bundle.archive)
    work = request.getfixturevalue("session").work
    return lambda: read_files(shared.bundle_function(work).bundle.archive)


@pytest.fixture(params=["old files", "coarse timestamps"])
def _timestamps(request, monkeypatch):
    """Leave only one of the two ways to notice a change."""
    read_status, now = snapshot._read_status, time.time_ns()
    if request.param == "old files":
        monkeypatch.setattr(snapshot, "TIMESTAMP_RESOLUTION_NS", 0)
        probe = Path(request.getfixturevalue("root").parent, "probe")
        probe.touch()
        written_at = probe.stat().st_ctime_ns
        while probe.stat().st_ctime_ns == written_at:  # The file system's clock ticks every few milliseconds.
            probe.touch()
    else:
        monkeypatch.setattr(snapshot, "TIMESTAMP_RESOLUTION_NS", 10**12)
        monkeypatch.setattr(snapshot, "_read_status", lambda path: read_status(path) and (now, now, 0, 0))


def count_calls(monkeypatch, owner, name):
    calls, real = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: calls.append(args) or real(*args))
    return calls


def test_each_module_is_parsed_once_and_an_edit_parses_one_more(root, bundle, monkeypatch):
    parsed = count_calls(monkeypatch, imports, "_parse_source")
    searches = count_calls(monkeypatch, bundler, "find_files")
    bundle()
    write(root, {"results.csv": "a program's output"})
    bundle()
    assert (len(parsed), len(searches)) == (len(PROJECT), 1)
    write(root, {"helper.py": "RATE = 20\n"})
    bundle()
    assert (len(parsed), len(searches)) == (len(PROJECT) + 1, 2)


@pytest.mark.usefixtures("_timestamps")
def test_an_edit_that_keeps_the_size_and_mtime_is_sent(root, bundle):
    write(root, {"b.py": ""})
    before = (root / "helper.py").stat()
    assert "b.py" not in bundle()
    write(root, {"helper.py": "import b\n"})
    os.utime(root / "helper.py", ns=(before.st_atime_ns, before.st_mtime_ns))
    assert (root / "helper.py").stat().st_size == before.st_size
    assert bundle()["helper.py"] == b"import b\n"
    assert "b.py" in bundle()


@pytest.mark.usefixtures("_timestamps")
@pytest.mark.parametrize(
    "name",
    ["later.py", "shop/direct.py", "shop/named.py", "space/__init__.py", "helper/__init__.py", "../library/outside.py"],
)
def test_a_new_module_is_sent_until_it_is_deleted(root, bundle, name):
    bundle()
    write(root, {name: "NEW = True"})
    importlib.invalidate_caches()
    assert b"NEW = True" in bundle().values()
    (root / name).unlink()
    assert b"NEW = True" not in bundle().values()


def test_an_edit_during_the_search_is_noticed(root, bundle, monkeypatch):
    write(root, {"b.py": ""})
    find_files = bundler.find_files

    def find_and_edit(*args):
        found, searched_at = find_files(*args), time.time_ns()
        while (root / "helper.py").stat().st_ctime_ns <= searched_at:
            write(root, {"helper.py": "import b\n"})
        return found

    with monkeypatch.context() as patch:
        patch.setattr(bundler, "find_files", find_and_edit)
        bundle()
    assert "b.py" in bundle()


def test_a_session_sends_its_current_values_and_modules(root, session, monkeypatch):
    shared = Bundler()
    first = shared.bundle_function(session.work).bundle
    session.FACTOR = 2
    assert shared.bundle_function(session.work).bundle.digest != first.digest
    write(root, {"extra.py": ""})
    monkeypatch.setitem(sys.modules, "loaded extra", types.SimpleNamespace(__file__=str(root / "extra.py")))
    assert "extra.py" in shared.bundle_function(session.work).bundle.files


def test_the_walk_agrees_with_that_of_the_standard_library():
    files = sorted(Path(ast.__file__).parent.glob("*.py"))
    for file in random.Random(1).sample(files, 8):
        tree = ast.parse(file.read_bytes())
        wanted = [node for node in ast.walk(tree) if isinstance(node, ast.Call | ast.Import | ast.ImportFrom)]
        assert find_calls_and_imports(tree) == wanted
