"""Statements that write must do the same on every replica of a cluster, and on a node that has just been started."""

from __future__ import annotations

import re
from importlib.resources import files
from pathlib import Path

import pytest

from blixard.core.storage.statements import load_statements

STATEMENTS = {statement.name: statement for statement in load_statements(files("blixard.core.storage") / "sql")}
MIGRATIONS = sorted(Path(str(files("blixard.core.storage") / "migrations")).glob("*.sql"))
WRITES = sorted(
    name for name, statement in STATEMENTS.items() if re.search(r"\b(INSERT|UPDATE|DELETE)\b", statement.sql)
)
OF_THE_CONNECTION = re.compile(
    r"\b(changes|total_changes|last_insert_rowid|sqlite_version|sqlite_source_id|sqlite_offset)\s*\("
)


def limits_without_order(sql: str) -> list[str]:
    """Return each LIMIT whose own SELECT names no order."""
    found = []
    for match in re.finditer(r"\bLIMIT\b", sql):
        depth, place = 0, match.start()
        while place and depth <= 0:
            place -= 1
            depth += {"(": 1, ")": -1}.get(sql[place], 0)
        own = re.sub(r"\([^()]*\)", "", sql[place : match.start()])
        if "ORDER BY" not in own:
            found.append(sql[match.start() - 60 : match.end() + 20])
    return found


def test_a_limit_without_an_order_is_found() -> None:
    assert limits_without_order("DELETE FROM a WHERE b IN (SELECT b FROM a ORDER BY b LIMIT 1)") == []
    assert limits_without_order("DELETE FROM a WHERE b IN (SELECT b FROM (SELECT b FROM a ORDER BY b) LIMIT 1)")
    assert limits_without_order("DELETE FROM a WHERE b IN (SELECT b FROM a LIMIT 1)")


@pytest.mark.parametrize("name", WRITES)
def test_a_write_that_takes_some_of_many_says_which(name: str) -> None:
    """Which rows a LIMIT takes without an order is the planner's choice, and so is the order of the
    events that follow.
    """
    assert limits_without_order(STATEMENTS[name].sql) == []


@pytest.mark.parametrize(
    "name", [name for name in WRITES if re.search(r"\bINSERT\b.*\bJOIN\b", STATEMENTS[name].sql, re.DOTALL)]
)
def test_a_write_that_adds_rows_of_several_tables_names_their_order(name: str) -> None:
    """Else the planner chooses it, and with it the numbers that the rows or their events get. Rows that are changed or
    removed go by their keys.
    """
    assert "ORDER BY" in STATEMENTS[name].sql


def test_nothing_asks_what_only_its_connection_knows() -> None:
    texts = {name: statement.sql for name, statement in STATEMENTS.items()}
    texts |= {path.name: path.read_text() for path in MIGRATIONS}
    assert [name for name, sql in texts.items() if OF_THE_CONNECTION.search(sql)] == []
