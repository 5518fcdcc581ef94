"""Count a simulated server's rows, files and cache entries."""

import asyncio
import os
from collections import Counter, deque

import apsw

CONTAINERS = (dict, set, frozenset, list, deque)


class Census:
    """Adds triggers to the store until ``close``, because some tables have rows only for a moment."""

    def __init__(self, year):
        self._year = year
        self._store = apsw.Connection(str(year.directory / "blixard.db"))
        self._store.set_busy_timeout(30_000)
        listing = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite%'"
        self._tables = [name for (name,) in self._store.execute(listing)]
        with self._store:
            self._store.execute("CREATE TABLE empty_tables (name TEXT PRIMARY KEY)")
            for table in self._tables:
                self._store.execute(
                    f"INSERT INTO empty_tables SELECT '{table}' WHERE NOT EXISTS (SELECT 1 FROM {table});"
                    f"CREATE TRIGGER census_{table} AFTER INSERT ON {table} "
                    f"BEGIN DELETE FROM empty_tables WHERE name = '{table}'; END"
                )

    def close(self):
        with self._store:
            for table in self._tables:
                self._store.execute(f"DROP TRIGGER census_{table}")
            self._store.execute("DROP TABLE empty_tables")
        self._store.close()

    def list_empty_tables(self):
        """Return the tables that have never had a row."""
        return {name for (name,) in self._store.execute("SELECT name FROM empty_tables")}

    def count(self):
        sizes = count_cache_entries(self._year.plane)
        for table in self._tables:
            sizes[f"table {table}"] = self._store.execute(f"SELECT count(*) FROM {table}").get
        for directory in self._year.directory.iterdir():
            sizes[f"files in {directory.name}"] = sum(len(files) for _, _, files in os.walk(directory))
        sizes["file descriptors"] = len(os.listdir("/proc/self/fd"))  # noqa: PTH208 -- only counted
        sizes["tasks"] = len(asyncio.all_tasks())
        return sizes


def count_cache_entries(plane):
    """Return the sizes of the containers that the services can reach. A mapping's values are not searched."""
    sizes = Counter()
    seen = set()
    pending = deque([("plane", plane)])
    while pending:
        name, item = pending.popleft()
        if id(item) in seen:
            continue
        seen.add(id(item))
        if isinstance(item, CONTAINERS):
            sizes[name] += len(item)
            if isinstance(item, list):
                pending += [(name, each) for each in item]
        elif type(item).__module__.startswith("blixard"):
            fields = [*getattr(item, "__dict__", ()), *getattr(item, "__slots__", ())]
            pending += [(f"{type(item).__name__}.{field}", getattr(item, field, None)) for field in fields]
    return sizes
