"""A server that does not keep teams apart in one place, to see that the checker notices: one statement looks into all
namespaces.
"""

from __future__ import annotations

import os
import sys

import msgspec

from blixard.core.storage.database import Params, Row, Statement
from blixard.core.storage.sqlite.database import SqliteDatabase
from tests.integration import serve_rig

VARIABLE = "BLIXARD_TEST_LEAK"
"""Names the statement."""
GUARD, OPEN = "namespace = :namespace", "namespace <> 'default' AND :namespace IS NOT NULL"


class LeakyDatabase(SqliteDatabase):
    async def read(self, statement: Statement, params: Params | None = None) -> list[Row]:
        return await super().read(open_up(statement), params)

    async def write(self, statement: Statement, params: Params | None = None) -> list[Row]:
        return await super().write(open_up(statement), params)


def open_up(statement: Statement) -> Statement:
    if statement.name != os.environ[VARIABLE]:
        return statement
    assert GUARD in statement.sql, f"{statement.name} has changed: the leak is not in it"
    return msgspec.structs.replace(statement, sql=statement.sql.replace(GUARD, OPEN))


if __name__ == "__main__":
    from blixard.infrastructure import stores

    vars(stores)["SqliteDatabase"] = LeakyDatabase
    sys.exit(serve_rig.main())
