"""Load named SQL statements from ``.sql`` files.

A file contains any number of statements of this form::

    -- name: find_job
    -- One job by its primary key.
    -- quick
    SELECT id, state FROM jobs WHERE namespace = :namespace AND id = :id;

The description is required. These markers are optional:

- ``-- quick``: the statement touches only a few pages (see ``Statement.quick``).
- ``-- local``: a cluster node serves this read from its local replica instead of the leader. The read sees all writes
  that the node has acknowledged; other nodes' writes usually lag by less than a heartbeat. That is enough for listings,
  counters, polling hints, and anything that a subsequent write checks again.
- ``-- silent``: the write does not wake watchers (see ``Statement.is_silent``).

Write ``(a, b) IN (SELECT * FROM (… LIMIT n))``. Without the outer ``SELECT``, SQLite 3.55 scans the whole table.

A column list or other fragment that several statements share is defined once per file, also with a description.
Those of ``sizes.sql`` serve all files. Statements and other fragments reference a fragment in braces::

    -- list: job
    -- The columns of a job.
    jobs.id, jobs.state

    -- name: find_job
    -- One job by its primary key.
    SELECT {job} FROM jobs WHERE namespace = :namespace AND id = :id;
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple
lazy from importlib.resources.abc import Traversable

import msgspec

from blixard.core.storage.database import Database, Statement
from blixard.errors import InternalError

_NAME, _LIST = "-- name:", "-- list:"
_VALID_NAME = re.compile(r"[a-z][a-z0-9_]*")
_SHARED_FILE = "sizes.sql"
_QUICK = "-- quick"
_LOCAL = "-- local"
_SILENT = "-- silent"
_TEXT = r"'(?:[^']|'')*'|\"(?:[^\"]|\"\")*\"|--[^\n]*|/\*.*?\*/"
_TOKEN = re.compile(rf"{_TEXT}|;", re.DOTALL)
_USED_LIST = re.compile(rf"{_TEXT}|\{{(?P<list>\w+)\}}", re.DOTALL)


class SqlBlock(NamedTuple):
    """The unparsed lines of one statement in the file ``source``, with the column lists of that file."""

    name: str
    lines: list[str]
    source: str
    lists: Mapping[str, SqlBlock]


class Statements:
    """The named statements in a directory, loaded on first use and cached."""

    def __init__(self, directory: Traversable) -> None:
        self._directory = directory
        self._blocks: dict[str, SqlBlock] | None = None
        self._parsed: dict[str, Statement] = {}

    def __getitem__(self, name: str) -> Statement:
        """Return the statement with this name. Raises ``InternalError`` if it is unknown or a file is malformed."""
        statement = self._parsed.get(name)
        if statement is None:
            block = self._load().get(name)
            if block is None:
                raise InternalError(f"statement {name!r} not found in {self._directory}")
            # Parse on demand: a command uses only a few of some two hundred statements.
            statement = self._parsed[name] = _parse_statement(block)
        return statement

    def __iter__(self) -> Iterator[Statement]:
        return map(self.__getitem__, self._load())

    def __len__(self) -> int:
        return len(self._load())

    def _load(self) -> dict[str, SqlBlock]:
        if self._blocks is None:
            self._blocks = _read_directory(self._directory)
        return self._blocks


class Repository:
    """Base class for repositories, which expose the statements for one entity as methods."""

    def __init__(self, database: Database, statements: Statements) -> None:
        self._database = database
        self._sql = statements


def load_statements(package_dir: Traversable) -> Statements:
    """Return the named statements of all ``*.sql`` files in ``package_dir`` and its subfolders, read lazily."""
    return Statements(package_dir)


def _read_directory(directory: Traversable) -> dict[str, SqlBlock]:
    found: dict[str, SqlBlock] = {}
    entries = [entry for top in directory.iterdir() for entry in (top.iterdir() if top.is_dir() else [top])]
    shared: Mapping[str, SqlBlock] = {}
    for file in sorted(entries, key=lambda entry: (entry.name != _SHARED_FILE, entry.name)):
        if file.name.endswith(".sql"):
            for block in _split(file.read_text(encoding="utf-8"), file.name, shared):
                if file.name == _SHARED_FILE:
                    shared = block.lists
                if block.name in found:
                    raise InternalError(f"{file.name}: the statement {block.name!r} is defined twice")
                found[block.name] = block
    return found


def _split(text: str, source: str, shared: Mapping[str, SqlBlock]) -> list[SqlBlock]:
    """Split a file into its statements, which share its column lists."""
    blocks: list[SqlBlock] = []
    lists = dict(shared)
    lines: list[str] | None = None
    for number, line in enumerate(text.splitlines(), start=1):
        if line.startswith((_NAME, _LIST)):
            lines = []
            block = SqlBlock(line[len(_NAME) :].strip(), lines, source, lists)
            if line.startswith(_NAME):
                blocks.append(block)
            else:
                lists[block.name] = block
        elif lines is not None:
            lines.append(line)
        elif line.strip() and not line.startswith("--"):
            raise InternalError(f"{source}:{number}: text before the first '-- name:' line")
    return blocks


def _parse_statement(block: SqlBlock) -> Statement:
    """Parse a statement and expand the column lists that it references."""
    statement = _parse_block(block)

    def expand(found: re.Match[str]) -> str:
        name = found["list"]
        if name is None:
            return found[0]
        if name not in block.lists:
            raise InternalError(f"{block.source}: {block.name}: list {name!r} is not defined in this file")
        # Indentation would take the longest statements beyond the 16 KiB that apsw caches.
        return "\n".join(line.lstrip() for line in _parse_statement(block.lists[name]).sql.splitlines())

    if "{" not in statement.sql:
        return statement
    return msgspec.structs.replace(statement, sql=_USED_LIST.sub(expand, statement.sql))


def _parse_block(block: SqlBlock) -> Statement:
    name, lines, source, _ = block
    if not _VALID_NAME.fullmatch(name):
        raise InternalError(f"{source}: {name!r} is not a valid statement name; use lowercase letters, digits and _")
    comments = _leading_comments(lines)
    if not any(comment not in (_QUICK, _LOCAL, _SILENT, "--") for comment in comments):
        raise InternalError(f"{source}: {name}: a description ('-- ...') must follow the name")
    sql = _normalize_statement("\n".join(lines[len(comments) :]))
    if not sql:
        raise InternalError(f"{source}: {name}: exactly one statement must follow the comment")
    return Statement(
        name=name,
        sql=sql,
        quick=_QUICK in comments,
        is_local=_LOCAL in comments,
        is_silent=_SILENT in comments,
    )


def _leading_comments(lines: list[str]) -> list[str]:
    comments = []
    for line in lines:
        if not line.startswith("--"):
            break
        comments.append(line.rstrip())
    return comments


def _normalize_statement(text: str) -> str:
    """Strip the trailing semicolon. Return an empty string unless the text is exactly one statement."""
    for token in _TOKEN.finditer(text):
        if token[0] == ";":
            rest = _TOKEN.sub(lambda found: found[0] if found[0][0] in "'\";" else "", text[token.end() :])
            return "" if rest.strip() else text[: token.start()].strip()
    return text.strip()
