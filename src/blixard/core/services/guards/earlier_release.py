"""Find out whether a process of a release before 0.9 may share the store.

Such a process caches the id of a spec for ten minutes. If the spec is pruned, the store refuses the process's jobs for
the rest of that time.
"""

from __future__ import annotations

from blixard.core.services.core import Core
from blixard.core.storage.database import SharedDatabase
from blixard.core.storage.repositories.maintenance.store_facts import UPGRADE_COMPLETE
from blixard.domain.rules.features import Feature


async def may_have_earlier_release(core: Core) -> bool:
    """Return whether a cluster node or another process on the database file may run an earlier release."""
    return await check_file(core) or Feature.ERASURE not in await core.cluster.list_features()


async def check_file(core: Core) -> bool:
    """Return whether a process may have had the database file open since before it was migrated.

    An earlier release cannot open a migrated file. So once a process has found itself alone, the answer stays no, and
    is recorded for the times when others use the file too.
    """
    facts = core.repositories.store_facts
    if not isinstance(core.database, SharedDatabase) or not await facts.is_upgrade_pending():
        return False
    if core.database.has_other_users():
        return True
    await facts.put(UPGRADE_COMPLETE, True)
    return False
