"""Refuses requests that are meant for another store, and raises the alerts about them."""

from __future__ import annotations

import contextlib
import re

from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.rules.namespaces import ALL_NAMESPACES
from blixard.errors import BlixardError, Unavailable
from blixard.protocol.route import ORIGIN_HEADER, STORE_HEADER, STORES_SEEN_HEADER
from blixard.protocol.routes import REGISTER
from blixard.protocol.transport.problems import problem_from_error
from blixard.protocol.transport.store_tracker import ONE_STORE_HINT
from blixard.protocol.troubles import TWO_STORES, WRONG_STORE, Trouble
from blixard.server.api.http.asgi import HTTPScope
from blixard.server.api.http.response import Response, problem_response
from blixard.server.api.operation import ApiContext, get_exchange

_STORE = STORE_HEADER.lower().encode()
_ORIGIN = ORIGIN_HEADER.lower().encode()
_STORES_SEEN = STORES_SEEN_HEADER.lower().encode()
_ID = re.compile(rb"(?:store|cluster)_\w{1,40}")


async def check_store(context: ApiContext, scope: HTTPScope) -> Response | None:
    """Return the refusal of a request that names another store or origin.

    This precedes authentication, because an empty store knows no token and a worker exits if its token is rejected. The
    status is 503, so that workers wait for their store and clients try their next server.
    """
    for name, value in scope["headers"]:
        if name == _STORES_SEEN:
            text = f"A worker reaches two stores at one address, {_format_ids(value)}"
            await _report(context, scope, Trouble(code=TWO_STORES, text=text, unblock=ONE_STORE_HINT))
        elif name == _STORE and value != context.plane.identity.id.encode():
            return await _refuse(context, scope, _format_ids(value))
        elif name == _ORIGIN and context.plane.identity.origin not in (value, b""):
            return await _refuse_origin(context, scope)
    return None


async def _refuse(context: ApiContext, scope: HTTPScope, expected: str) -> Response:
    own = context.plane.identity.id or "a store without an ID"
    hint = (
        "check the server's address and that its volume is mounted; after a restore or a move, set storage.id to the "
        "ID that `blixard status` shows on the server"
    )
    text = f"A worker or client expects {expected}, but this server has {own}"
    await _report(context, scope, Trouble(code=WRONG_STORE, text=text, unblock=hint))
    error = Unavailable(f"storage.id is {expected}, but the server has {own}", hint=hint)
    return problem_response(problem_from_error(error, request_id=get_exchange(scope).request_id), ())


async def _refuse_origin(context: ApiContext, scope: HTTPScope) -> Response:
    hint = (
        "check the server's address and that its volume is mounted; if you have replaced the store on purpose, restart "
        "the workers and clients"
    )
    text = "A running worker or client has used a store at this address that is unrelated to this server's"
    await _report(context, scope, Trouble(code=WRONG_STORE, text=text, unblock=hint))
    error = Unavailable("the server's store is neither the one that this process first used, nor a copy", hint=hint)
    return problem_response(problem_from_error(error, request_id=get_exchange(scope).request_id), ())


async def _report(context: ApiContext, scope: HTTPScope, alert: Trouble) -> None:
    """Raise an alert only for a caller that may run the operator's own workers, since every namespace sees it."""
    with contextlib.suppress(BlixardError):
        access = await context.authenticator.admit(scope, REGISTER, get_exchange(scope).peer)
        if access.namespace in (DEFAULT_NAMESPACE, ALL_NAMESPACES):
            context.plane.identity.report(alert)


def _format_ids(header: bytes) -> str:
    return b" and ".join(_ID.findall(header)[:2]).decode() or "an invalid ID"
