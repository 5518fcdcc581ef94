"""Finds the markers of ``customer.py`` in databases and files."""

import re
from contextlib import closing, suppress

import apsw

MARKER = re.compile(rb"zqx([a-z]+?)xqz", re.IGNORECASE)
WITHOUT_GRACE = """
from blixard.core.services.maintenance import pruner
pruner.UNUSED_GRACE_SECONDS = 0.0
from blixard.cli.main import main
main()
"""
"""A program like ``blixard``, whose ``prune --unused`` need not wait for a minute."""


def find_markers(content):
    return {kind.decode().lower() for kind in MARKER.findall(content)}


def search_files(directory, without=()):
    """Return the kinds of markers in the names and contents of all files, except in some subdirectories."""
    skipped = [directory / name for name in without]
    files = [path for path in directory.rglob("*") if path.is_file() and not any(map(path.is_relative_to, skipped))]
    found = set()
    for path in files:
        with suppress(FileNotFoundError):  # A running server deletes temporary files.
            found |= find_markers(path.read_bytes() + bytes(path))
    return found


def search_columns(database):
    """Return the kinds of markers for every text column of the schema, as ``table.column``."""
    columns = """
        SELECT t.name, c.name FROM sqlite_schema AS t, pragma_table_info(t.name) AS c
        WHERE t.type = 'table' AND c.type IN ('TEXT', 'BLOB', 'ANY') AND t.name NOT GLOB '_*'
    """
    with closing(apsw.Connection(str(database), flags=apsw.SQLITE_OPEN_READONLY)) as connection:
        connection.set_busy_timeout(60_000)
        return {
            f"{table}.{column}": find_markers(repr(list(connection.execute(f"SELECT {column} FROM {table}"))).encode())
            for table, column in connection.execute(columns).fetchall()
        }
