"""Operations under ``/cluster``: status, join tokens, and adding and removing nodes."""

from __future__ import annotations

import msgspec

from blixard.core.operations.operation import Call, Operation
from blixard.domain.rules.namespaces import is_default
from blixard.errors import NotFound
from blixard.protocol import routes


async def show(call: Call[None]) -> routes.ClusterView:
    """Return the cluster's status. Outside the ``default`` namespace, only owners see node addresses and advice."""
    found = msgspec.structs.replace(await call.plane.cluster.view(), store_id=call.plane.identity.id)
    if call.is_owner or is_default(call.namespace):
        return found
    nodes = tuple(msgspec.structs.replace(node, url="", raft="", api="") for node in found.nodes)
    return msgspec.structs.replace(found, nodes=nodes, advice=())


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
