"""A recycled database shows nothing of its previous user."""

import pytest

from blixard.core.storage.database import Statement
from tests.migrated_store import RecycledDatabase

SIZES = Statement("sizes", "SELECT count(*) FROM schema_migrations UNION ALL SELECT count(*) FROM sqlite_schema")


@pytest.mark.parametrize("change", ["DELETE FROM schema_migrations", "DROP TABLE schema_migrations"])
async def test_changes_are_discarded(change):
    sizes = []
    for _ in range(3):
        store = RecycledDatabase(":memory:")
        await store.open()
        sizes.append(await store.read(SIZES))
        await store.write(Statement("change", change))
        await store.close()
    assert sizes[0] == sizes[1] == sizes[2]
