"""Look up the transport-independent operations that servers and embedded clients share."""

from __future__ import annotations

import importlib
import re
from typing import Any

import msgspec

from blixard.core.operations.operation import Call, Operation
from blixard.protocol.route import NOTHING, Route

_PARAMETER = re.compile(r"{(\w+)}")
_MODULES = ("jobs", "system", "cluster", "sandboxes", "functions", "topics", "definitions")
"""Modules with custom handlers. They are imported in order, only as far as needed, to keep CLI startup fast."""


# Request and reply types vary by route, hence Any. A test checks them against the service method's signature.
def _bind_service_method(route: Route[Any, Any]) -> Operation[Any, Any]:
    service, method = route.served_by.split(".")
    names = _PARAMETER.findall(route.path)

    async def serve(call: Call[Any]) -> Any:
        handler = getattr(getattr(call.plane, service), method)
        arguments = [call.parameters[name] for name in names]
        if route.request is not NOTHING:
            arguments.append(call.body)
        return await handler(call.namespace, *arguments, **msgspec.structs.asdict(call.parse_query(route.query)))

    return Operation(route, serve)


_cache: dict[str, Operation[Any, Any]] = {}
"""Cache of operations by route name. An uncached lookup adds about 10% to a small call."""


def find_operation(route: Route[Any, Any]) -> Operation[Any, Any]:
    """Return the operation of a route. Raises ``LookupError`` for routes that need a server."""
    if route.name not in _cache:
        _cache[route.name] = _lookup(route)
    return _cache[route.name]


def _lookup(route: Route[Any, Any]) -> Operation[Any, Any]:
    if route.served_by:
        return _bind_service_method(route)
    for module in _MODULES:
        operations: tuple[Operation[Any, Any], ...] = importlib.import_module(
            f"blixard.core.operations.{module}"
        ).OPERATIONS
        if found := next((operation for operation in operations if operation.route is route), None):
            return found
    raise LookupError(route.name)
