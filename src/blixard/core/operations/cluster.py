"""Operations under ``/cluster``: status, join tokens, and adding and removing nodes."""

from __future__ import annotations

import contextlib

import msgspec

from blixard.core.operations.operation import Call, Operation
from blixard.domain.rules.namespaces import is_default
from blixard.domain.text.quantities import plural
from blixard.errors import NotFound, Unavailable
from blixard.protocol import routes


async def show(call: Call[None]) -> routes.ClusterView:
    """Return the cluster's status. Outside the ``default`` namespace, only owners see node addresses and advice."""
    found = msgspec.structs.replace(await call.plane.cluster.view(), store_id=call.plane.identity.id)
    if not call.is_served and (advice := await _describe_expired_jobs(call)):
        found = msgspec.structs.replace(found, advice=(*found.advice, advice))
    if call.is_owner or is_default(call.namespace):
        return found
    nodes = tuple(msgspec.structs.replace(node, url="", raft="", api="") for node in found.nodes)
    return msgspec.structs.replace(found, nodes=nodes, advice=())


async def _describe_expired_jobs(call: Call[None]) -> str | None:
    """Return advice about jobs past their retention, which accumulate if embedded programs exit before they prune."""
    plane = call.plane
    with contextlib.suppress(Unavailable):
        count = await plane.maintenance.count_expired_jobs()
        if count and not await plane.hold.exists():
            return (
                f"the store has {plural(count, 'job')} past the retention period, because short runs without a server "
                "delete nothing; to free the space, run `blixard prune`"
            )
    return None


async def create_token(call: Call[routes.CreateJoinTokenRequest]) -> routes.CreateJoinTokenReply:
    return await call.plane.cluster.create_join_token(call.body)


async def greet(call: Call[None]) -> routes.Greeting:
    return await call.plane.cluster.greet()


async def join(call: Call[routes.JoinRequest]) -> routes.JoinReply:
    """Admit a node. The join token in the body authenticates the request."""
    return await call.plane.cluster.admit(call.body)


async def remove(call: Call[None]) -> routes.ClusterView:
    node_id = call.parameters["node_id"]
    if not node_id.isdecimal() or len(node_id) > 15:
        raise NotFound(
            f"invalid node id {node_id!r}: expected a number", hint="run `blixard cluster status` to list nodes"
        )
    return await call.plane.cluster.remove(int(node_id), leave_two=call.parse_query(routes.RemoveNodeQuery).leave_two)


OPERATIONS = (
    Operation(routes.CLUSTER, show),
    Operation(routes.CREATE_JOIN_TOKEN, create_token),
    Operation(routes.GREETING, greet),
    Operation(routes.JOIN_CLUSTER, join),
    Operation(routes.REMOVE_NODE, remove),
)
