"""Obtain a new number for a node that has lost its Raft log, before its engine starts.

Under its old number, the node could vote against writes that it had acknowledged. Node 1 would also elect itself while
it replays the start of the log, where it is the only voter.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from pathlib import Path

import msgspec

from blixard import __version__
from blixard.core.cluster.identity import ClusterIdentity, save_identity, store_settings
from blixard.core.cluster.peers import call_peer
from blixard.core.cluster.start_checks import check_not_running, check_peer, fetch_greetings
from blixard.core.storage.hiqlite.engine_http import open_client
from blixard.core.storage.hiqlite.member_files import clear_membership, move_remains
from blixard.core.storage.hiqlite.membership import CHANGE_TIMEOUT
from blixard.errors import BlixardError, Conflict, StoreUnavailable
from blixard.protocol.cluster import NewNode, NodeAddresses, Readmission
from blixard.protocol.transport.problems import Problem, error_from_problem
from blixard.protocol.transport.short_http import TRANSPORT_ERRORS
from blixard.telemetry import Logger, LogThrottle

WAIT_SECONDS = 60.0
RETRY_SECONDS = 1.0
_log = Logger("blixard.cluster")


async def readmit(identity: ClusterIdentity, data_dir: Path, seconds: float) -> ClusterIdentity:
    """Have a majority replace this member, then save and return its new identity. An interruption wastes a number.

    Raises ``StoreUnavailable`` after ``seconds``, or ``Conflict`` if the node was removed or runs elsewhere. The
    directory is then unchanged.
    """
    await check_not_running(identity, data_dir)
    admitted = await _wait_for_majority(identity, data_dir, seconds)
    settings = store_settings(identity, data_dir)
    if remains := await asyncio.to_thread(move_remains, settings):
        _log.warning("moved the rest of the store aside; delete it once the cluster is healthy", path=str(remains))
    # In this order, no interruption leaves an old number that looks unused.
    await asyncio.to_thread(save_identity, data_dir, admitted, replace=True)
    await asyncio.to_thread(clear_membership, settings.data_dir)
    _log.warning("this node had lost its data, and has a new number", was=identity.node_id, node=admitted.node_id)
    return admitted


async def _wait_for_majority(identity: ClusterIdentity, data_dir: Path, seconds: float) -> ClusterIdentity:
    own = identity.local_node
    key = secrets.token_hex()
    request = NewNode(id=own.id, raft=own.raft, api=own.api, http=own.http, key=key, version=__version__)
    deadline = time.monotonic() + seconds
    throttle = LogThrottle()
    while isinstance(result := await _try_peers(identity, data_dir, request), str):
        error = StoreUnavailable(
            f"the data of node {own.id} is missing, and no majority has readmitted it ({result})",
            hint="start the other nodes. If they are no majority without this one, follow "
            '"Recover from losing the majority" in the cluster guide',
        )
        if time.monotonic() >= deadline:
            raise error
        if throttle.admit(own.id):
            _log.warning("waiting for readmission", reason=error.message, hint=error.hint)
        await asyncio.sleep(RETRY_SECONDS)  # Nothing signals that a majority is running.
    return result


async def _try_peers(identity: ClusterIdentity, data_dir: Path, request: NewNode) -> ClusterIdentity | str:
    """Return the identity to start with, or the reason for waiting."""
    reasons = {node.id: "it is not running, or has no majority" for node in identity.peers}
    for node, greeting in await fetch_greetings(identity, data_dir):
        check_peer(identity, node, greeting, __version__)
        try:
            reply = await _request_number(identity, data_dir, node, request)
        except Conflict:
            raise
        except BlixardError as error:
            reasons[node.id] = error.message
        else:
            return msgspec.structs.replace(identity, node_id=reply.node_id, nodes=reply.nodes)
    return "; ".join(f"node {number}: {reason}" for number, reason in reasons.items())


async def _request_number(
    identity: ClusterIdentity, data_dir: Path, peer: NodeAddresses, request: NewNode
) -> Readmission:
    try:
        async with open_client(store_settings(identity, data_dir), CHANGE_TIMEOUT) as client:
            reply = await call_peer(client, identity, peer, "readmit", request)
        if reply.is_success:
            return msgspec.json.decode(reply.body, type=Readmission)
        problem = msgspec.json.decode(reply.body, type=Problem)
    except (*TRANSPORT_ERRORS, msgspec.DecodeError) as error:
        raise StoreUnavailable(str(error)) from error
    raise error_from_problem(problem)
