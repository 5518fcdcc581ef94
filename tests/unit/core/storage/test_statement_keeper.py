"""Statements stay compiled without any effect on the database."""

from contextlib import closing

import apsw
import pytest

from blixard.core.storage.sqlite.statement_keeper import MAX_HELD, STATEMENT_CACHE, StatementKeeper

ADD = "INSERT INTO t (v) VALUES (:v)"
READ = "SELECT * FROM t"


@pytest.fixture
def keeper(tmp_path):
    with closing(apsw.Connection(str(tmp_path / "db"), statementcachesize=STATEMENT_CACHE)) as connection:
        connection.execute("CREATE TABLE t (v)")
        keeper = StatementKeeper(connection)
        keeper.execute(ADD, {"v": 1})
        keeper.execute(READ, {})
        run_others(keeper)
        yield keeper


def run_others(keeper):
    for _ in range(STATEMENT_CACHE):
        keeper.connection.execute("BEGIN")
        keeper.execute("SELECT 1", {})
        keeper.connection.execute("COMMIT")


def test_a_rare_statement_is_compiled_once(keeper):
    misses = keeper.connection.cache_stats()["misses"]
    for value in (2, 3):
        keeper.execute(ADD, {"v": value})
        run_others(keeper)
    assert keeper.execute(READ, {}) == [(1,), (2,), (3,)]
    assert keeper.connection.cache_stats()["misses"] == misses


def test_held_statements_allow_a_migration(keeper):
    with closing(apsw.Connection(keeper.connection.filename)) as other:
        other.execute("ALTER TABLE t ADD COLUMN w DEFAULT 2")
    keeper.connection.execute("VACUUM")
    assert keeper.execute(READ, {}) == [(1, 2)]


@pytest.mark.parametrize("sql", ["SELECT * FROM missing", "SELECT :missing"])
def test_an_invalid_statement_fails_only_its_caller(keeper, sql):
    for _ in range(2):
        with pytest.raises((apsw.SQLError, KeyError), match="missing"):
            keeper.execute(sql, {})
        run_others(keeper)


def test_memory_is_bounded(keeper):
    sizes = []
    for turn in range(2):
        for number in range(4 * MAX_HELD):
            keeper.execute(f"SELECT {turn}, {number}", {})
        sizes.append(keeper.connection.status(apsw.SQLITE_DBSTATUS_STMT_USED)[0])
    assert sizes[1] < 1.1 * sizes[0]
