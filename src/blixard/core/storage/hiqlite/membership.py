"""Discover and remove cluster members, and set the voters. A node joins simply by starting."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

import msgspec
lazy from blixard_hiqlite import Status

from blixard.core.storage.hiqlite.engine_http import call_engine, open_client
from blixard.core.storage.hiqlite.member_files import has_log
from blixard.core.storage.hiqlite.settings import Member, NodeSettings
from blixard.errors import ConfigError, StoreUnavailable
from blixard.protocol.transport.short_http import TRANSPORT_ERRORS, ShortHttpClient

CHANGE_TIMEOUT = 30.0
REQUEST_TIMEOUT = 3.0
RETRY_SECONDS = 0.5
_MAX_ATTEMPTS = 5


async def remove_member(settings: NodeSettings, status: Status, node_id: int) -> None:
    """Ask the leader to remove ``node_id``, which need not be running. See ``HiqliteDatabase.remove_member``."""
    addresses = {member: api for member, _, api, _ in status["members"]}
    if node_id not in addresses:
        raise ConfigError(
            f"node {node_id} is not a member of this cluster", hint=f"current members: {sorted(addresses)}"
        )
    if len(addresses) == 1:
        raise ConfigError("the last node of a cluster cannot be removed")
    leader = status["leader"]
    others = [addresses[leader]] if leader in addresses else []
    others += [address for member, address in addresses.items() if member not in (leader, node_id)]
    body = {"node_id": node_id, "stay_as_learner": False}
    results = [await _request_change(settings, address, "DELETE", body) for address in others[:1]]
    for address in others[1:_MAX_ATTEMPTS]:
        if results[-1] is None:
            return
        await asyncio.sleep(settings.heartbeat_seconds)  # the leader may be changing
        results.append(await _request_change(settings, address, "DELETE", body))
    if results[-1] is not None:
        raise StoreUnavailable(f"could not remove node {node_id}: {'; '.join(map(str, results))}")


async def set_voters(settings: NodeSettings, status: Status, voters: Sequence[int]) -> None:
    """Atomically set the voting members. Raises ``StoreUnavailable`` if the leader does not apply the change."""
    addresses = {member: api for member, _, api, _ in status["members"]}
    leader = status["leader"]
    if leader not in addresses:
        raise StoreUnavailable("cannot promote nodes: the cluster currently has no leader")
    if (results := await _request_change(settings, addresses[leader], "POST", sorted(voters))) is not None:
        raise StoreUnavailable(f"the leader did not change the voters: {results}")


async def _request_change(settings: NodeSettings, address: str, method: str, body: object) -> str | None:
    """Request a membership change. Return None on success, otherwise an error message."""
    try:
        async with open_client(settings, CHANGE_TIMEOUT) as client:
            response = await call_engine(client, settings, address, "membership", method, body)
    except TRANSPORT_ERRORS as error:
        return f"{address}: {error}"
    return None if response.is_success else f"{address}: {response.body[:200].decode(errors='replace')}"


async def discover_members(settings: NodeSettings, seconds: float) -> NodeSettings:
    """Return the settings to start with, which list the current members if this node has no log.

    The leader, which must admit the node, may have joined after the configured list was written. Raises
    ``StoreUnavailable`` if no node responds within ``seconds``, since the engine would then vote unadmitted.
    """
    if await asyncio.to_thread(has_log, settings):
        return settings
    members = await _find_members(settings, 0 if settings.may_found else seconds)
    if not members and not settings.may_found:
        raise StoreUnavailable(
            f"node {settings.node_id} could not start: it has no data, and no other node responds",
            hint="check that the other nodes are running, and that all addresses and secrets are correct",
        )
    return msgspec.structs.replace(settings, members=members or settings.members)


async def _find_members(settings: NodeSettings, seconds: float) -> tuple[Member, ...]:
    """Return the members that another node reports, plus this node.

    Return an empty tuple if no node responds within ``seconds``; 0 means a single attempt.
    """
    others = [member.api for member in settings.members if member.id != settings.node_id]
    deadline = time.monotonic() + seconds
    async with open_client(settings, REQUEST_TIMEOUT) as client:
        while others:
            results = await asyncio.gather(*(_fetch_members(client, settings, address) for address in others))
            if found := next(filter(None, results), None):
                own = next(member for member in settings.members if member.id == settings.node_id)
                return (*(member for member in found if member.id != own.id), own)
            if time.monotonic() >= deadline:
                break
            await asyncio.sleep(RETRY_SECONDS)  # nothing signals that a node is reachable again
    return ()


class _MemberNode(msgspec.Struct):
    id: int
    addr_raft: str
    addr_api: str


class _Membership(msgspec.Struct):
    """Membership in the engine's format."""

    nodes: dict[int, _MemberNode]


async def _fetch_members(client: ShortHttpClient, settings: NodeSettings, address: str) -> tuple[Member, ...]:
    try:
        response = await call_engine(client, settings, address, "membership")
    except TRANSPORT_ERRORS:
        return ()
    if not response.is_success:
        return ()  # that node has not joined a cluster yet
    nodes = msgspec.json.decode(response.body, type=_Membership).nodes.values()
    return tuple(Member(id=node.id, raft=node.addr_raft, api=node.addr_api) for node in nodes)
