"""From a function, a script or FILE.py:FUNCTION to a bundle; and what to do when there is none."""

from __future__ import annotations

import functools
import importlib
import json
import math
import os
import subprocess
import sys
import types
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from blixard.domain.payload import ELSEWHERE
from blixard.domain.rules.limits import MAX_BUNDLE_BYTES
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.execution.bundling import bundler
from blixard.execution.bundling.added_paths import can_bundle
from blixard.execution.bundling.archive import unpack
from blixard.execution.bundling.bundler import Bundler


def _write(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return root.resolve()


@pytest.fixture
def project(tmp_path: Path) -> Path:
    return _write(
        tmp_path / "project",
        {
            "facts.py": "import helper\nfrom sys import path as where\nVALUE = 1\n"
            "def measure(path):\n    return helper.size(path)\n"
            "class Tool:\n    @staticmethod\n    def use():\n        return 7\n"
            "if VALUE:\n    def late():\n        return 3\nelse:\n    async def other():\n        return 4\n",
            "helper.py": "def size(path):\n    return len(path)\n",
            "unrelated.py": "",
            ".env": "SECRET=1",
            "data/words.txt": "a b",
            "data/.hidden": "x",
        },
    )


@pytest.fixture
def importable(project: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.syspath_prepend(str(project))
    before = set(sys.modules)
    yield project
    for name in set(sys.modules) - before:
        del sys.modules[name]


@pytest.mark.parametrize("name", ["measure", "late", "other", "Tool", "Tool.use", "VALUE", "where"])
def test_a_reference_names_a_function_of_a_file(project: Path, name: str) -> None:
    code = Bundler().bundle_reference(f"{project}/facts.py:{name}")
    assert code.function == f"facts:{name}"
    assert code.bundle is not None
    assert code.bundle.files == ("facts.py", "helper.py")
    assert code.bundle.root == project


def test_a_file_within_packages_is_named_from_the_topmost(project: Path) -> None:
    _write(
        project,
        {
            "src/pkg/__init__.py": "",
            "src/pkg/sub/__init__.py": "",
            "src/pkg/sub/m.py": "def f(): ...",
            "src/loose.py": "",
        },
    )
    code = Bundler().bundle_reference(f"{project}/src/pkg/sub/m.py:f")
    assert code.function == "pkg.sub.m:f"
    assert code.bundle is not None
    assert code.bundle.files == ("pkg/__init__.py", "pkg/sub/__init__.py", "pkg/sub/m.py")


@pytest.mark.parametrize(
    ("reference", "message", "hint"),
    [
        ("facts.py:mesure", "has no function 'mesure'", "did you mean facts.py:measure?"),
        ("facts.py:zzz", "has no function 'zzz'", "top level"),
        ("fact.py:measure", "no such file", "facts.py"),
        ("facts.py", "FILE.py:FUNCTION", "facts.py:measure"),
        ("facts.py:", "FILE.py:FUNCTION", "facts.py:measure"),
        ("data:measure", "FILE.py:FUNCTION", "facts.py:measure"),
    ],
)
def test_a_wrong_reference_says_what_is_right(project: Path, reference: str, message: str, hint: str) -> None:
    with pytest.raises(InvalidRequest, match=message) as caught:
        Bundler().bundle_reference(f"{project}/{reference}")
    assert hint in (caught.value.hint or "")


def test_a_file_that_cannot_be_imported_is_refused(project: Path) -> None:
    _write(project, {"my-facts.py": "def f(): ...", "json.py": "def f(): ...", "broken.py": "def f(:"})
    for name, message in (
        ("my-facts.py", "not a valid Python identifier"),
        ("json.py", "standard library"),
        ("broken.py", "line 1"),
    ):
        with pytest.raises(InvalidRequest, match=message):
            Bundler().bundle_reference(f"{project}/{name}:f")


@pytest.mark.parametrize(
    ("name", "better"),
    [
        ("my-facts.py", "my_facts.py"),
        ("facts.v2.py", "facts_v2.py"),
        ("01_facts.py", "_01_facts.py"),
        ("m².py", "m_.py"),
    ],
)
def test_a_name_that_python_cannot_import_has_a_better_one(project: Path, name: str, better: str) -> None:
    _write(project, {name: "def f(): ...", better: "def f(): ..."})
    with pytest.raises(InvalidRequest, match="not a valid Python identifier") as caught:
        Bundler().bundle_reference(f"{project}/{name}:f")
    assert caught.value.hint == f"rename it, for example to {better}"
    assert Bundler().bundle_reference(f"{project}/{better}:f").bundle is not None


def test_a_script_may_have_any_name_and_takes_its_imports(project: Path) -> None:
    _write(project, {"my-script.py": "import helper"})
    code = Bundler().bundle_script(project / "my-script.py")
    assert code.path == "my-script.py"
    assert code.bundle.files == ("helper.py", "my-script.py")
    assert all(".env" not in name for name in code.bundle.files)


def test_a_linked_script_is_taken_from_where_it_really_is(project: Path, tmp_path: Path) -> None:
    (tmp_path / "link.py").symlink_to(project / "facts.py")
    code = Bundler().bundle_script(tmp_path / "link.py")
    assert (code.path, code.bundle.files) == ("facts.py", ("facts.py", "helper.py"))


@pytest.mark.parametrize(("path", "message"), [("missing.py", "no such file"), ("data", "is a directory")])
def test_a_script_that_is_none_is_refused(project: Path, path: str, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message):
        Bundler().bundle_script(project / path)


def test_an_imported_function_is_bundled_under_its_module(importable: Path) -> None:
    facts = importlib.import_module("facts")
    code = Bundler().bundle_function(facts.measure)
    assert code.function == "facts:measure"
    assert code.bundle is not None
    assert code.bundle.files == ("facts.py", "helper.py")
    assert code.bundle.digest == _digest_of_reference(importable)
    assert Bundler().bundle_function(facts.Tool.use).function == "facts:Tool.use"


def test_a_module_is_located_again_when_its_symlink_changes(tmp_path, importable):
    for release in ("old", "new"):
        _write(tmp_path / release, {"linked.py": "def job(): ...", f"{release}.txt": ""})
    link = importable / "linked.py"
    link.symlink_to(tmp_path / "old" / "linked.py")
    job, bundler = importlib.import_module("linked").job, Bundler()
    assert bundler.bundle_function(job, include=["old.txt"]).bundle.files == ("linked.py", "old.txt")
    link.unlink()
    link.symlink_to(tmp_path / "new" / "linked.py")
    assert bundler.bundle_function(job, include=["new.txt"]).bundle.files == ("linked.py", "new.txt")


def _digest_of_reference(project: Path) -> str:
    bundle = Bundler().bundle_reference(f"{project}/facts.py:measure").bundle
    assert bundle is not None
    return bundle.digest


def test_the_same_code_elsewhere_has_the_same_digest(project: Path, tmp_path: Path) -> None:
    copy = _write(tmp_path / "copy", {name: (project / name).read_text() for name in ("facts.py", "helper.py")})
    os.utime(copy / "facts.py", (1, 1))
    assert _digest_of_reference(copy) == _digest_of_reference(project)


def test_the_bundle_runs_where_nothing_else_is(project: Path, tmp_path: Path) -> None:
    code = Bundler().bundle_reference(f"{project}/facts.py:measure")
    assert code.bundle is not None
    unpack(code.bundle.archive, tmp_path / "code")
    out = subprocess.run(
        [
            *(sys.executable, "-I", "-c"),
            f"import sys; sys.path.insert(0, {str(tmp_path / 'code')!r})\nimport facts; print(facts.measure('abc'))",
        ],
        capture_output=True, text=True, check=True,
    )  # fmt: skip
    assert out.stdout == "3\n"


MAIN = """
import json
from blixard.execution.bundling.bundler import Bundler
import helper

def work(path):
    return helper.size(path)

def outer():
    def inner(): ...
    return inner

if __name__ == "__main__":
    code = Bundler().bundle_function(work)
    print(json.dumps([code.function, code.bundle.files]))
"""


def test_a_function_of_the_running_script_is_named_after_its_file(project: Path) -> None:
    _write(project, {"job_script.py": MAIN})
    out = subprocess.run([sys.executable, "job_script.py"], cwd=project, capture_output=True, text=True, check=True)
    assert json.loads(out.stdout) == ["job_script:work", ["helper.py", "job_script.py"]]


def test_a_function_of_a_module_run_with_m_keeps_its_dotted_name(project: Path) -> None:
    _write(
        project,
        {
            "pkg/__init__.py": "",
            "pkg/cmd.py": MAIN.replace("import helper", "from . import helper"),
            "pkg/helper.py": "",
        },
    )
    out = subprocess.run([sys.executable, "-m", "pkg.cmd"], cwd=project, capture_output=True, text=True, check=True)
    assert json.loads(out.stdout) == ["pkg.cmd:work", ["pkg/__init__.py", "pkg/cmd.py", "pkg/helper.py"]]


TYPED = """
import json, math, sys, tempfile, threading
from pathlib import Path
import helper
from blixard.execution.bundling.bundler import Bundler
from blixard.execution.bundling.archive import unpack
lock, factor = threading.Lock(), 3
def scale(x): return factor * math.floor(x)
def f(x): return scale(x), helper.__name__
def locked(): return lock
code = Bundler().bundle_function(f)
try:
    Bundler().bundle_function(locked)
except Exception as error:
    print(json.dumps([type(error).__name__, str(error), error.hint]))
with tempfile.TemporaryDirectory() as directory:
    unpack(code.bundle.archive, Path(directory, "code"))
    sys.path.insert(0, directory + "/code")
    factor = 5
    module = __import__(code.function.partition(":")[0])
    print(json.dumps([code.function, module.f(2.5),
        sorted({p.name for p in Path(directory, "code").iterdir()} - {"__pycache__"})]))
"""


def test_a_function_typed_into_a_session_travels_by_value(project: Path) -> None:
    for args in (["-c", TYPED], ["-"]):
        out = subprocess.run(
            [sys.executable, *args], input=TYPED, cwd=project, capture_output=True, text=True, check=True
        )
        refused, found = map(json.loads, out.stdout.splitlines())
        assert refused[:2] == [
            "InvalidRequest",
            (
                "locked uses a value from this session that cannot be sent to a worker: "
                "cannot pickle '_thread.lock' object"
            ),
        ]
        assert "as an argument" in refused[2]
        name, result, files = found
        assert name == "__interactive__:f"
        assert result == [6, "helper"]  # the value of factor when it was bundled
        assert files == ["__interactive__.pickle", "__interactive__.py", "cloudpickle", "helper.py"]


def test_an_installed_function_needs_no_bundle() -> None:
    assert Bundler().bundle_function(json.dumps) == bundler.FunctionCode(function="json:dumps", bundle=None)
    assert Bundler().bundle_function(math.sqrt) == bundler.FunctionCode(function="math:sqrt", bundle=None)
    assert Bundler().bundle_function(pytest.raises).bundle is None


def _nested() -> Callable[[], None]:
    def inner() -> None: ...

    return inner


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda: 1, "lambda"),
        (_nested(), "inside a function"),
        (functools.partial(print), "not a named function"),
    ],
    ids=["lambda", "nested", "partial"],
)
def test_a_function_without_a_name_to_import_is_refused(function: Callable[..., object], message: str) -> None:
    with pytest.raises(InvalidRequest, match=message) as caught:
        Bundler().bundle_function(function)
    assert caught.value.hint


def test_a_function_whose_file_is_gone_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    module = types.ModuleType("vanished")
    module.__file__ = "/nowhere/vanished.py"
    exec("def f(): ...", module.__dict__)  # a module without a file, as a notebook makes them
    monkeypatch.setitem(sys.modules, "vanished", module)
    with pytest.raises(InvalidRequest, match="no source file for workers to load"):
        Bundler().bundle_function(module.f)


def test_data_files_travel_only_when_named(project: Path) -> None:
    code = Bundler().bundle_script(project / "facts.py", include=["data"])
    assert code.bundle.files == ("data/words.txt", "facts.py", "helper.py")
    one = Bundler().bundle_script(project / "facts.py", include=[project / "data/words.txt"])
    assert one.bundle.digest == code.bundle.digest


@pytest.mark.parametrize(
    ("item", "message"),
    [
        ("../x", "is not under"),
        ("/etc/passwd", "is not under"),
        (".env", "dotfile"),
        ("data/.hidden", "dotfile"),
        ("nothing", "no such file"),
    ],
)
def test_data_that_may_not_travel_is_refused(project: Path, item: str, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message):
        Bundler().bundle_script(project / "facts.py", include=[item])


def test_data_that_is_named_from_the_current_directory_is_told_from_where_it_counts(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(project.parent)
    with pytest.raises(InvalidRequest) as caught:
        Bundler().bundle_script(project / "facts.py", include=[f"{project.name}/data"])
    assert caught.value.hint == "include paths are relative to the root of the code: data"


def test_linked_data_out_of_the_root_is_refused(project: Path, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("x")
    (project / "data/link").symlink_to(tmp_path / "secret")
    for item in ("data", "data/link"):
        with pytest.raises(InvalidRequest, match="which is outside"):
            Bundler().bundle_script(project / "facts.py", include=[item])


def test_too_much_code_names_the_largest_files(project: Path) -> None:
    with (project / "data/big.bin").open("wb") as file:
        file.truncate(MAX_BUNDLE_BYTES)
    with pytest.raises(LimitExceeded, match=r"the limit is 10 MiB \(MAX_BUNDLE_BYTES\). Largest: data/big.bin"):
        Bundler().bundle_script(project / "facts.py", include=["data"])


def test_an_unchanged_file_is_not_read_again_and_a_changed_one_is(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made: list[tuple[str, ...]] = []
    real = bundler._read_bundle
    monkeypatch.setattr(bundler, "_read_bundle", lambda *args: made.append(args) or real(*args))  # type: ignore[func-returns-value]  # append is wanted for its effect
    mine = Bundler()
    first = mine.bundle_script(project / "facts.py")
    assert mine.bundle_script(project / "facts.py").bundle is first.bundle
    assert len(made) == 1
    _write(project, {"helper.py": "import unrelated\ndef size(path):\n    return 0\n"})
    changed = mine.bundle_script(project / "facts.py")
    assert changed.bundle.digest != first.bundle.digest
    assert changed.bundle.files == ("facts.py", "helper.py", "unrelated.py")
    assert len(made) == 2


def test_files_that_came_since_the_last_time_travel_too(project: Path) -> None:
    _write(project, {"facts.py": "def measure():\n    import later\n"})
    mine = Bundler()
    assert mine.bundle_script(project / "facts.py", include=["data"]).bundle.files == ("data/words.txt", "facts.py")
    _write(project, {"later.py": "", "data/more/new.txt": "x"})
    files = mine.bundle_script(project / "facts.py", include=["data"]).bundle.files
    assert files == ("data/more/new.txt", "data/words.txt", "facts.py", "later.py")
    _write(project, {"data/more/newest.txt": "x"})
    assert "data/more/newest.txt" in mine.bundle_script(project / "facts.py", include=["data"]).bundle.files


def test_the_cache_is_bounded(project: Path) -> None:
    mine = Bundler()
    for number in range(bundler.MAX_CACHED_BUNDLES + 3):
        _write(project, {f"s{number}.py": ""})
        mine.bundle_script(project / f"s{number}.py")
    assert len(mine._cache) == bundler.MAX_CACHED_BUNDLES


SHOP = {
    "src/shop/__init__.py": "",
    "src/shop/prices.py": "from shop import tax",
    "src/shop/tax.py": "import rates",
    "lib/rates.py": "RATE = 19",
    "src/unrelated.py": "",
}
TRAVELS = (
    *(f"{ELSEWHERE}/{name}" for name in ("rates.py", "shop/__init__.py", "shop/prices.py", "shop/tax.py")),
    "main.py",
)


@pytest.mark.parametrize(
    "added",
    [
        "sys.path.insert(0, str(Path(__file__).resolve().parent.parent / 'src'))\nsys.path.append('LIB')",
        "sys.path[:0] = []\nsys.path.extend([os.path.join(os.path.dirname(__file__), '..', 'src'), 'LIB'])",
        "HERE = Path(__file__)\nsys.path.insert(0, HERE.parents[1].joinpath('src').as_posix())\nsys.path.append('LIB')",
    ],
)
def test_code_travels_from_directories_that_the_file_itself_adds(tmp_path: Path, added: str) -> None:
    root = _write(tmp_path, {**SHOP, "app/main.py": ""})
    text = f"import os, sys\nfrom pathlib import Path\n{added}\nimport shop.prices\ndef f(): pass\n"
    (root / "app/main.py").write_text(text.replace("LIB", str(root / "lib")))
    bundle = Bundler().bundle_reference(f"{root}/app/main.py:f").bundle
    assert bundle is not None
    assert bundle.files == TRAVELS


def test_code_travels_from_wherever_this_interpreter_imports_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = _write(tmp_path, {**SHOP, "app/main.py": "import shop.prices, hypothesis"})
    mine = Bundler()
    assert mine.bundle_script(root / "app/main.py").bundle.files == ("main.py",)
    monkeypatch.syspath_prepend(str(root / "src"))  # as PYTHONPATH does, and `pip install -e`
    monkeypatch.syspath_prepend(str(root / "lib"))
    assert mine.bundle_script(root / "app/main.py").bundle.files == TRAVELS
    (root / "lib/rates.py").write_text("#" * MAX_BUNDLE_BYTES)
    assert mine.bundle_script(root / "app/main.py").bundle.files == ("main.py",)


def test_a_file_that_is_imported_by_two_names_travels_for_both(tmp_path: Path) -> None:
    text = "import os, sys\nsys.path.insert(0, os.path.join(os.path.dirname(__file__), 'src'))\nimport b, src.b\n"
    root = _write(tmp_path, {"main.py": text, "src/__init__.py": "", "src/b.py": "from . import c", "src/c.py": ""})
    files = Bundler().bundle_script(root / "main.py").bundle.files
    assert {f"{ELSEWHERE}/b.py", "src/b.py", "src/c.py"} < set(files)


def test_installed_packages_stay_where_they_are_also_if_a_file_adds_their_directory(tmp_path: Path) -> None:
    installed = tmp_path / "venv/lib/site-packages"
    text = f"import sys\nsys.path.append({str(installed)!r})\nimport some_package\n"
    root = _write(tmp_path, {"venv/lib/site-packages/some_package/__init__.py": "", "app/main.py": text})
    assert Bundler().bundle_script(root / "app/main.py").bundle.files == ("main.py",)


def test_directories_that_are_closed_to_us_are_passed_over(tmp_path: Path) -> None:
    (tmp_path / "inner").mkdir()
    tmp_path.chmod(0o000)
    was_root = os.geteuid() == 0
    if was_root:
        os.seteuid(65534)
    try:
        assert not any(map(can_bundle, [tmp_path, tmp_path / "inner"]))
    finally:
        if was_root:
            os.seteuid(0)
        tmp_path.chmod(0o700)


def test_links_in_other_directories_are_followed_as_python_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = _write(tmp_path, {"real/linked_package/__init__.py": "", "app/main.py": "import linked_package"})
    (root / "lib").mkdir()
    (root / "lib/linked_package").symlink_to(root / "real/linked_package")
    monkeypatch.syspath_prepend(str(root / "lib"))
    files = Bundler().bundle_script(root / "app/main.py").bundle.files
    assert files == (f"{ELSEWHERE}/linked_package/__init__.py", "main.py")


def test_a_typed_function_leaves_a_large_package_that_is_being_developed_to_the_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = _write(tmp_path, {"lib/large_one.py": "#" * MAX_BUNDLE_BYTES, "app/beside.py": "import large_one"})
    monkeypatch.chdir(root / "app")
    monkeypatch.syspath_prepend(str(root / "lib"))
    monkeypatch.syspath_prepend(str(root / "app"))
    monkeypatch.setitem(sys.modules, "beside", importlib.import_module("beside"))
    session = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", session)
    exec("def typed():\n    return 1\n", session.__dict__)
    bundle = Bundler().bundle_function(session.typed).bundle
    assert bundle is not None
    assert "beside.py" in bundle.files
    assert not any(name.startswith(ELSEWHERE) for name in bundle.files)


def test_a_projects_data_is_included_next_to_its_modules(tmp_path: Path) -> None:
    _write(tmp_path, {"jobs/job.py": "import own_shop", "src/own_shop/__init__.py": "", "src/own_shop/a.txt": ""})
    code = Bundler([tmp_path / "src"]).bundle_script(tmp_path / "jobs/job.py", include=["../src/own_shop/a.txt"])
    assert [name.split("/", 1)[-1] for name in code.bundle.files] == [
        "own_shop/__init__.py",
        "own_shop/a.txt",
        "job.py",
    ]
