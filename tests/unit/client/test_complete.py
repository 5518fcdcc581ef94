"""The clients cover the whole API: a route without a method is one that users must call by hand."""

from __future__ import annotations

import functools
import inspect
import re
from pathlib import Path
from typing import get_type_hints

import blixard.client
from blixard.client import functions, images, limits, sandboxes, schedules, secrets, store, topics, triggers, webhooks
from blixard.client.async_client import AsyncClient
from blixard.client.blocking import Client
from blixard.protocol import routes
from blixard.protocol.bulk import BulkAction, get_bulk_route
from blixard.protocol.route import Route, Scope
from blixard.protocol.transport import blob_transfer

NOT_FOR_CLIENTS = {
    "live": "for what watches processes",
    "greeting": "for a machine that joins a cluster: blixard.core.cluster.joining",
    "join_cluster": "for a machine that joins a cluster: blixard.core.cluster.joining",
    "deliver": "for webhooks of other programs",
    "demand": "for autoscalers",
    "metrics": "for what collects metrics, as text of its own",
}
ONLY_BLOCKING = {"ask", "begin", "call", "call_async", "close", "finish", "start", "stop"}
"""How a blocking client lends its event loop."""
CALLS = {
    name: kind
    for module in (functions, images, sandboxes, limits, schedules, secrets, store, topics, triggers, webhooks)
    for name, kind in vars(module).items()
}


def public_methods(kind: type) -> set[str]:
    return {name for name, _ in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")}


def groups(kind: type) -> dict[str, type]:
    """Return what its properties give: ``client.secrets`` and the like."""
    found = inspect.getmembers(kind, lambda member: isinstance(member, property | functools.cached_property))
    getters = {name: member.fget if isinstance(member, property) else member.func for name, member in found}
    return {name: get_type_hints(getter, localns=CALLS)["return"] for name, getter in getters.items()}


def parameters(kind: type, method: str) -> list[str]:
    return list(inspect.signature(getattr(kind, method)).parameters)


def test_every_route_for_clients_is_called_by_the_client() -> None:
    paths = [*Path(blixard.client.__file__).parent.rglob("*.py"), Path(blob_transfer.__file__)]
    text = "\n".join(path.read_text() for path in paths)
    called = set(re.findall(r"\broutes\.([A-Z][A-Z_]+)\b", text))
    assert routes.ROUTES  # loads them all
    assert "get_bulk_route(" in text  # It chooses the route by the action.
    bulk_routes = {get_bulk_route(action).name for action in BulkAction}
    constants = {constant: value for constant, value in vars(routes).items() if isinstance(value, Route)}
    missing = [
        route.name
        for constant, route in constants.items()
        if route.scopes != {Scope.WORKER}
        and route.name not in {*NOT_FOR_CLIENTS, *bulk_routes}
        and constant not in called
    ]
    assert missing == []
    assert set(NOT_FOR_CLIENTS) <= {route.name for route in constants.values()}


def test_the_blocking_client_has_the_same_methods_with_the_same_parameters() -> None:
    assert public_methods(Client) - public_methods(AsyncClient) == ONLY_BLOCKING
    assert public_methods(AsyncClient) - public_methods(Client) == set()
    for name in public_methods(AsyncClient):
        assert parameters(Client, name) == parameters(AsyncClient, name)


def test_blocking_methods_can_be_inspected():
    assert Client.job.__doc__ == AsyncClient.job.__doc__
    assert get_type_hints(Client.job) == get_type_hints(AsyncClient.job)
    assert not inspect.iscoroutinefunction(inspect.unwrap(Client.job))  # how unittest.mock chooses AsyncMock


def test_the_blocking_client_has_the_same_groups_of_calls() -> None:
    wanted = groups(AsyncClient)
    assert {"secrets", "schedules"} <= set(wanted)
    assert set(groups(Client)) == set(wanted)
    for name, kind in groups(Client).items():
        assert public_methods(kind) == public_methods(wanted[name]), name
        for method in public_methods(kind):
            assert parameters(kind, method) == parameters(wanted[name], method), name
