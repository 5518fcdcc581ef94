"""Decide whether, and under which number, a server may start its node's engine."""

from __future__ import annotations

import math

from blixard.config.settings import Settings
from blixard.core.cluster.divergence import check_stopped_store
from blixard.core.cluster.identity import ClusterIdentity, store_settings
from blixard.core.cluster.readmission import WAIT_SECONDS, readmit
from blixard.core.storage.hiqlite.availability import require_binding
from blixard.core.storage.hiqlite.history import check_not_diverged
from blixard.core.storage.hiqlite.member_files import has_lost_log


async def prepare_store(settings: Settings, identity: ClusterIdentity) -> ClusterIdentity:
    """Return the identity with which the node's engine may start, which is a new one if the node has lost its log.

    Raises ``StoreDiverged`` if the engine must not start at all, and the errors of ``readmit``.
    """
    data_dir = settings.storage.data_dir
    store = store_settings(identity, data_dir)
    check_not_diverged(store.data_dir)
    if identity.peers and has_lost_log(store):
        require_binding()  # The cluster must not give up a member for a node that cannot start.
        return await readmit(identity, data_dir, math.inf if settings.cluster.peers else WAIT_SECONDS)
    await check_stopped_store(identity, data_dir)
    return identity
