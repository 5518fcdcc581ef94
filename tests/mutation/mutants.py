"""Draw mutants. Each imitates an omission: a lost condition, guard or call, or ``min`` in place of ``max``.

Negated conditions are left out, since any test of the successful path finds them.
"""

from __future__ import annotations

import ast
import random
import re
import shutil
import tempfile
from collections.abc import Collection, Iterator
from contextlib import closing
from itertools import accumulate, cycle, islice
from pathlib import Path

import apsw
import apsw.ext
import msgspec

from blixard.core.storage.statements import load_statements

SQL = "core/storage/sql/"
SERVICES = "core/services/"
AREAS = {
    "leases": [
        *(f"{SQL}{name}.sql" for name in ("workers", "steps", "artifacts")),
        *(f"{SERVICES}{name}.py" for name in ("dispatch/workers", "dispatch/job_calls", "maintenance/rescuer")),
        "execution/worker/session.py",
    ],
    "claims": [
        *(f"{SQL}{name}.sql" for name in ("leases", "limits", "schedules", "sequences", "teams/quotas")),
        f"{SERVICES}dispatch/claims.py",
    ],
    "access": [
        *(f"server/api/auth/{name}.py" for name in ("access", "authority", "sign_in_links")),
        *(f"{SERVICES}{name}.py" for name in ("teams/tokens", "teams/secrets", "jobs/blob_access")),
        *(f"{SQL}teams/{name}.sql" for name in ("tokens", "secrets", "namespaces")),
    ],
    "pruning": [
        f"{SQL}maintenance.sql",
        *(f"{SERVICES}{name}.py" for name in ("maintenance/pruner", "jobs/removal")),
        *(f"core/storage/{name}.py" for name in ("files/blobs", "recovery/rotation")),
    ],
    "replay": [
        *(f"sdk/replay/{name}.py" for name in ("journal", "scheduler", "children")),
        "job/checkpoints.py",
    ],
    "steps": [
        *(f"job/{name}.py" for name in ("step*", "nested_calls", "fingerprints", "closures")),
        *("sdk/replay/steps.py", f"{SERVICES}jobs/steps.py"),
    ],
    "values": [
        *(f"domain/values/{name}.py" for name in ("call_values", "annotated_classes", "stored_types", "type_*")),
        *("sdk/values.py", f"{SQL}value_types.sql"),
    ],
    "streams": [
        *(f"job/{name}.py" for name in ("emitting", "publishing", "stream")),
        *(f"{SERVICES}jobs/{name}.py" for name in ("streams", "published")),
        *(f"{SQL}{name}.sql" for name in ("streams", "published")),
        "client/streams.py",
    ],
    "paused-stores": [
        f"{SERVICES}guards/hold.py",
        *(f"core/storage/{name}.py" for name in ("sqlite/copy_check", "recovery/restart")),
    ],
    "guards": [f"{SERVICES}guards/**/*.py", f"{SQL}guards/*.sql", "core/storage/sqlite/file_guard.py"],
}
"""Patterns of files in ``src/blixard``."""

NOT_BEHAVIOR = re.compile(r"(await )?(_?log\w*|warnings|metrics)\b|super\(\)|print\(")
SQL_TOKEN = re.compile(r"--[^\n]*|'[^']*'|\{\w+\}|:?\w+|[(),;]")
CONDITION_END = re.compile(
    r"AND|OR|ORDER|GROUP|LIMIT|RETURNING|UNION|THEN|WHERE|JOIN|CROSS|LEFT|AS|ON|DO|HAVING|END|ELSE|[,;)]|--.*"
)

Edit = tuple[int, int, str]
"""The start and end of some text, and its replacement."""


class Mutant(msgspec.Struct):
    file: str
    line: int
    scope: str
    """The name of the function, statement or fragment."""
    start: int
    old: str
    new: str
    statements: tuple[str, ...] = ()
    """The SQL statements that it changes."""

    @property
    def end(self) -> int:
        return self.start + len(self.old)

    def apply(self, text: str) -> str:
        return text[: self.start] + self.new + text[self.end :]

    def __str__(self) -> str:
        old = " ".join(self.old.split())
        return f"{self.file}:{self.line} {self.scope}: {old} -> {'TRUE' if self.statements else self.new}"


def drop_condition(test: ast.expr, neutral: bool) -> Iterator[tuple[ast.expr, str]]:
    if isinstance(test, ast.BoolOp):
        for operand in test.values:
            yield operand, str(isinstance(test.op, ast.And))
    else:
        yield test, str(neutral)


def is_behavior(statement: ast.stmt) -> bool:
    return not NOT_BEHAVIOR.match(ast.unparse(statement))


def find_omissions(node: ast.AST) -> Iterator[tuple[ast.expr, str]]:
    """Yield the expressions of a node that can be left out, each with its replacement."""
    match node:
        case ast.If(test, body, orelse) if any(map(is_behavior, body + orelse)):
            yield from drop_condition(test, neutral=False)
        case ast.IfExp(test):
            yield from drop_condition(test, neutral=False)
        case ast.comprehension(ifs=tests):
            for test in tests:
                yield from drop_condition(test, neutral=True)
        case ast.Return(ast.BoolOp(ast.And()) as test) | ast.Assign(value=ast.BoolOp(ast.And()) as test):
            yield from drop_condition(test, neutral=True)
        case ast.Expr(ast.Call() | ast.Await() as call) if is_behavior(node):
            yield call, "None"
        case ast.Call(ast.Name("min" | "max") as function):
            yield function, "min" if function.id == "max" else "max"


def find_python_edits(text: str) -> Iterator[Edit]:
    lines = text.split("\n")
    line_starts = [0, *accumulate(len(line) + 1 for line in lines)]

    def to_offset(line: int | None, byte: int | None) -> int:
        assert line is not None
        return line_starts[line - 1] + len(lines[line - 1].encode()[:byte].decode())

    functions = [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    nodes = {node for function in functions for node in ast.walk(function)}
    in_messages = {part for node in nodes if isinstance(node, ast.JoinedStr) for part in ast.walk(node)}
    for node in nodes - in_messages:
        for old, new in find_omissions(node):
            yield to_offset(old.lineno, old.col_offset), to_offset(old.end_lineno, old.end_col_offset), new


def find_sql_edits(text: str) -> Iterator[Edit]:
    """Yield an edit for each condition that is joined to another with ``AND``."""
    tokens = list(SQL_TOKEN.finditer(text + ";"))
    is_in_range = False
    for index, first in enumerate(tokens):
        if first[0] == "BETWEEN" or (is_in_range and first[0] == "AND"):
            is_in_range = first[0] == "BETWEEN"
        elif first[0] in {"WHERE", "AND"}:
            depth = 0
            for last in tokens[index + 1 :]:
                if depth == 0 and CONDITION_END.fullmatch(last[0]):
                    break
                depth += (last[0] in {"(", "CASE"}) - (last[0] in {")", "END"})
            start = first.end() + 1
            old = text[start : last.start()].rstrip()
            if "AND" in (first[0], last[0]) and "BETWEEN" not in old:
                # The text stays, so that the statement keeps its parameters.
                yield start, start + len(old), f"(1 OR {old})"


def list_mutants(file: str, text: str) -> Iterator[Mutant]:
    find_edits = find_sql_edits if file.endswith(".sql") else find_python_edits
    for start, end, new in sorted(find_edits(text)):
        scope = re.findall(r"(?:def|-- name:|-- list:) (\w+)", text[:start])[-1]
        yield Mutant(file, text.count("\n", 0, start) + 1, scope, start, text[start:end], new)


def find_changed_statements(source: Path, mutant: Mutant) -> tuple[str, ...]:
    """Return the statements that a mutant changes, or none if SQLite rejects one, which any test would notice."""
    original = load_statements(source / SQL)
    with tempfile.TemporaryDirectory() as copy, closing(apsw.Connection(":memory:")) as connection:
        shutil.copytree(source / SQL, Path(copy, SQL))
        path = Path(copy, mutant.file)
        path.write_text(mutant.apply(path.read_text()))
        changed = [each for each in load_statements(Path(copy, SQL)) if each.sql != original[each.name].sql]
        connection.execute((source / "core/storage/schema.sql").read_text())
        try:
            for statement in changed:
                apsw.ext.query_info(connection, statement.sql)
        except apsw.SQLError:
            return ()
    return tuple(statement.name for statement in changed)


def shuffle_area(source: Path, area: str, seed: int) -> Iterator[Mutant]:
    paths = sorted(path for pattern in AREAS[area] for path in source.glob(pattern))
    mutants = [mutant for path in paths for mutant in list_mutants(str(path.relative_to(source)), path.read_text())]
    random.Random(f"{seed} {area}").shuffle(mutants)
    for mutant in mutants:
        if mutant.file.endswith(".py"):
            yield mutant
        elif statements := find_changed_statements(source, mutant):
            yield msgspec.structs.replace(mutant, statements=statements)


def draw(source: Path, seed: int, count: int, areas: Collection[str]) -> dict[str, Mutant]:
    """Draw from each area in turn. The keys are names such as ``leases-1``."""
    shuffled = {area: enumerate(shuffle_area(source, area, seed), 1) for area in areas}
    turns = islice(cycle(areas), count)
    return {f"{area}-{number}": mutant for area in turns for number, mutant in islice(shuffled[area], 1)}
