"""Project rules that the linter cannot check. Each test lists every violation of its rule. Run by ``make check``."""

from __future__ import annotations

import ast
import functools
import graphlib
import inspect
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

from blixard import __version__, errors
from blixard.config.schema import all_keys
from blixard.execution.vm.image.guest_code import JOB_PACKAGES, LIBRARY, find_guest_code

ROOT = Path(__file__).parents[2]
SOURCES = sorted((ROOT / "src").rglob("*.py"))
TESTS = sorted(path for path in (ROOT / "tests").rglob("*.py") if path.parts[len(ROOT.parts) + 1] != "compat")
OTHERS = sorted(path for folder in ("benches", "examples") for path in (ROOT / folder).rglob("*.py"))
EVERYTHING = SOURCES + TESTS + OTHERS
MAX_FUNCTION_LINES = 70
MAX_MODULE_LINES = 700

UNDONE = re.compile(r"\b(TODO|FIXME|XXX|HACK|NotImplementedError)\b")
HUSHED = re.compile(r"#\s*(?:noqa|type:\s*ignore)(?::\s*[A-Z0-9, ]+?|\[[a-z-, ]+\])?\s*(?P<reason>$|#.*|\s.*)")
STATEMENT_NAME = re.compile(r"^-- name: (\w+)", re.MULTILINE)

STARTERS = {
    "subprocess.run",
    "subprocess.Popen",
    "subprocess.check_output",
    "shutil.which",
    "asyncio.create_subprocess_exec",
}
TEST_PROGRAMS = {
    "bash",
    "bwrap",
    "cp",
    "make",
    "micromamba",
    "cargo",
    "chmod",
    "chromium",
    "git",
    "head",
    "ip",
    "python3",
    "mktemp",
    "mount",
    "umount",
    "ps",
    "rm",
    "sh",
    "sleep",
    "strace",
    "systemd-analyze",
}
TEST_LIBRARIES = {
    "attrs",
    "certifi",
    "flask",
    "greenlet",  # the client imports it by name
    "httpx",
    "hypothesis",
    "numpy",
    "pandas",
    "PIL",
    "oidc_provider_mock",  # without an identity provider, nothing of a sign-in can be tried
    "playwright",
    "psutil",
    "pydantic",
    "pytest",
    "pytest_asyncio",
    "schemathesis",
}
"""Both run our code, or prepare and check it. Other clients of Blixard are counterparts: ``tests/README.md``."""


@functools.cache
def parse(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


def functions(path: Path) -> list[tuple[int, str, int]]:
    """Return the first line, the name and the length of each function."""
    return [
        (node.lineno, node.name, (node.end_lineno or node.lineno) - node.lineno + 1)
        for node in ast.walk(parse(path))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]


def place(path: Path, line: int) -> str:
    return f"{path.relative_to(ROOT)}:{line}"


def lines_matching(paths: list[Path], pattern: re.Pattern[str]) -> list[str]:
    me = Path(__file__)
    return [
        f"{place(path, number)}: {line.strip()}"
        for path in paths
        if path != me
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if pattern.search(line)
    ]


def test_no_function_is_longer_than_70_lines() -> None:
    long = [
        f"{place(path, line)} {name}: {length} lines"
        for path in SOURCES
        for line, name, length in functions(path)
        if length > MAX_FUNCTION_LINES
    ]
    assert long == []


def test_no_module_is_longer_than_700_lines() -> None:
    counts = {str(path.relative_to(ROOT)): len(path.read_text().splitlines()) for path in SOURCES}
    assert {path: count for path, count in counts.items() if count > MAX_MODULE_LINES} == {}


@functools.cache
def libraries_of_the_product() -> set[str]:
    # One adapter imports MCP's types, but its client is still a counterpart.
    return {name.partition(".")[0] for path in SOURCES for name in imports(path)} - {"mcp"}


def foreign(path: Path) -> Iterator[str]:
    """Yield the third-party libraries that a test imports and the programs that it starts, except for tools."""
    beside = {other.stem for other in path.parent.glob("*.py")}
    known = {*sys.stdlib_module_names, *libraries_of_the_product(), *TEST_LIBRARIES, *beside, "tests", "benches"}
    yield from {name.partition(".")[0] for name in imports(path)} - known
    yield from {name for name in imports(path) if name.startswith("tests.counterparts")}
    text = path.read_text()
    for node in ast.walk(parse(path)) if any(starter in text for starter in STARTERS) else ():
        if isinstance(node, ast.Call) and node.args and ast.unparse(node.func) in STARTERS:
            words = node.args[0]
            first = words.elts[0] if isinstance(words, ast.List | ast.Tuple) and words.elts else words
            if isinstance(first, ast.Constant) and Path(str(first.value)).name not in TEST_PROGRAMS:
                yield str(first.value)


def test_programs_of_others_are_started_only_in_the_tests_of_counterparts() -> None:
    """``tests/README.md`` has the rule. A tool that only prepares or checks something may be added to the lists."""
    inside = ROOT / "tests/counterparts"
    assert {"nginx", "mcp", "nbclient"} <= {name for path in inside.glob("*.py") for name in foreign(path)}
    outside = [path for path in TESTS if inside not in path.parents]
    # The compatibility checks include Celery's stored tasks, which share their archives with all other data.
    installer = "tests.counterparts.install"
    allowed = {"tests/integration/compat_rig.py": [installer, f"{installer}.celery_packages"]}
    assert {str(path.relative_to(ROOT)): found for path in outside if (found := sorted(foreign(path)))} == allowed


def test_tests_do_not_import_tests() -> None:
    """Shared helpers belong in ``tests/support``. Importing a whole suite, to run it on another store, is allowed."""
    assert lines_matching(TESTS, re.compile(r"^\s*(from|import) (tests|\.).*\btest_\w+\b(?! import \*)")) == []


def test_nothing_is_left_undone() -> None:
    assert lines_matching(EVERYTHING, UNDONE) == []


def test_no_check_is_hushed_without_a_reason_beside_it() -> None:
    bare = [
        line
        for line in lines_matching(EVERYTHING, HUSHED)
        if not any(match["reason"].strip() for match in HUSHED.finditer(line))
    ]
    assert bare == []


def drawn_tree() -> dict[str, str]:
    """Return child -> parent as the docstring of errors.py draws it."""
    parents: list[str] = []
    tree: dict[str, str] = {}
    for line in (errors.__doc__ or "").splitlines():
        match = re.match(r"(?P<indent>[│├└─ ]*)(?P<names>[A-Z]\w+(?:, [A-Z]\w+)*)(?: {2,}|$)", line)
        if match is None or (not match["indent"] and match["names"] != "BlixardError"):
            continue
        depth = len(match["indent"]) // 4
        assert depth <= len(parents), f"nothing stands above this line: {line}"
        for name in match["names"].split(", "):
            if depth:
                tree[name] = parents[depth - 1]
        parents[depth:] = [match["names"]]
    return tree


def test_the_drawn_tree_of_errors_is_the_real_one() -> None:
    real = {
        name: kind.__base__.__name__
        for name, kind in inspect.getmembers(errors, inspect.isclass)
        if kind is not errors.BlixardError and kind.__base__ is not None
    }
    assert drawn_tree() == real


def test_every_error_has_its_own_code() -> None:
    codes = [
        kind.code for kind in vars(errors).values() if inspect.isclass(kind) and issubclass(kind, errors.BlixardError)
    ]
    assert len(set(codes)) == len(codes) > 1


def test_every_sql_statement_is_used() -> None:
    source = "\n".join(path.read_text() for path in SOURCES)
    names = [name for path in (ROOT / "src").rglob("*.sql") for name in STATEMENT_NAME.findall(path.read_text())]
    assert [name for name in names if f'"{name}"' not in source] == []
    assert len(names) == len(set(names)) > 0


def reads(source: str, section: str, name: str) -> bool:
    """Return whether a module reads ``….section.name``, or ``….name`` if it holds ``settings.section``."""
    whole = re.search(rf"\b{section}\.{name}\b", source)
    held = re.search(rf"settings\.{section}\b(?!\.)", source) and re.search(rf"\.{name}\b", source)
    return bool(whole or held)


def test_every_setting_is_used() -> None:
    users = [path.read_text() for path in SOURCES if "config" not in path.relative_to(ROOT / "src/blixard").parts[:1]]
    unused = [key for key in all_keys() if not any(reads(source, *key.split(".")) for source in users)]
    assert unused == []


@functools.cache
def imports(path: Path) -> set[str]:
    """Return the modules that one imports: when it is loaded, for its types, or at the first use of a function."""
    found = set()
    for node in ast.walk(parse(path)):
        if isinstance(node, ast.ImportFrom) and node.module is not None:
            found |= {node.module, *(f"{node.module}.{name.name}" for name in node.names)}
        elif isinstance(node, ast.Import):
            found |= {name.name for name in node.names}
    return found


def test_no_modules_import_each_other_in_a_circle() -> None:
    names = {".".join(path.relative_to(ROOT / "src").with_suffix("").parts): path for path in SOURCES}
    graph = {name: imports(path) & names.keys() for name, path in names.items()}
    assert graph["blixard.execution.backends.runner"] >= {"blixard.execution.backends.attempt"}
    graphlib.TopologicalSorter(graph).prepare()  # raises CycleError, which names the circle


def test_the_boundary_around_a_jobs_code_is_the_same_everywhere() -> None:
    tools = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]
    [contract] = [each for each in tools["importlinter"]["contracts"] if each["name"].startswith("a job imports")]
    assert contract["source_modules"] == [f"blixard.{name}" for name in JOB_PACKAGES]

    shipped = {ROOT / "src" / entry.path.removeprefix(f"{LIBRARY}/") for entry in find_guest_code()} & set(SOURCES)
    forbidden = [ROOT / "src" / name.replace(".", "/") for name in contract["forbidden_modules"]]
    others = [path.with_suffix("") for path in SOURCES if path not in shipped]
    assert [path for path in others if not any(map(path.is_relative_to, forbidden))] == []

    patterns = tools["ruff"]["per-file-target-version"]
    kept_old = {path for pattern in patterns for each in expand_braces(pattern) for path in ROOT.glob(each)}
    assert kept_old & set(SOURCES) == shipped | set((ROOT / "src/blixard/django").rglob("*.py"))


def expand_braces(pattern: str) -> list[str]:
    choices = re.fullmatch(r"(.*){(.*)}(.*)", pattern)
    return [choices[1] + each + choices[3] for each in choices[2].split(",")] if choices else [pattern]


def calls_when_loaded(tree: ast.Module) -> Iterator[str]:
    """Yield the functions that a module calls for their effect when it is imported."""
    waiting: list[ast.stmt] = list(tree.body)
    while waiting:
        node = waiting.pop()
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
            yield ast.unparse(node.value.func)
        elif not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            is_program = isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'"
            waiting += [] if is_program else [each for each in ast.iter_child_nodes(node) if isinstance(each, ast.stmt)]


def test_importing_a_module_starts_nothing() -> None:
    """Tools import every module of a package; the guest's agent, run by one of them, would make a guest of the host."""
    assert list(calls_when_loaded(ast.parse("for each in (1, 2):\n    main()"))) == ["main"]
    called = {name for path in SOURCES for name in calls_when_loaded(parse(path))}
    declared = {name for name in called if name.startswith(("app.", "group.", "share_with_pools"))}
    assert called - declared == {"importlib.import_module", "threading._register_atexit", "warnings.filterwarnings"}


def test_one_module_decides_which_files_a_job_sees() -> None:
    """``hints`` and ``path_hints`` only explain errors."""
    reads = re.compile(r"\bgrants\.(read|write|places)\b|\bexecution\.inputs:")
    found = {
        path.name for path in (ROOT / "src/blixard/execution/backends").rglob("*.py") if reads.search(path.read_text())
    }
    assert found == {"access.py", "hints.py", "path_hints.py"}


def test_package_and_code_name_one_version() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert project["version"] == __version__
