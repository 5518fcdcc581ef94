"""Endpoints about the server itself: ``/health``, ``/metrics`` and ``/tokens``."""

from __future__ import annotations

import contextlib
import datetime as dt

import msgspec

from blixard import __version__
from blixard.core.operations import system
from blixard.domain.rules.namespaces import is_default
from blixard.errors import Forbidden, Unavailable
from blixard.execution.vm.service import count_machines
from blixard.protocol import routes
from blixard.protocol.route import Scope, role_of
from blixard.protocol.system import Health
from blixard.protocol.tokens import CreateTokenReply, CreateTokenRequest, Identity
from blixard.protocol.troubles import NO_MAJORITY, TRIGGER_FAILURE, WEBHOOK_FAILURES, Trouble
from blixard.server.api.auth.access import has_required_scopes
from blixard.server.api.http.response import Response
from blixard.server.api.metrics import CONTENT_TYPE, ApiMetrics, render_apps, render_host, render_skews
from blixard.server.api.operation import ApiContext, Endpoint, HttpCall


async def live(call: HttpCall[None]) -> Health:
    del call
    return Health(status="ok", version=__version__)


async def ready(call: HttpCall[None]) -> Health:
    """Check readiness.

    Raises ``StoreUnavailable``, or ``Unavailable`` if the local worker has exited and no other is online. Both map to
    status 503.
    """
    health = await system.ready(call)
    alert = call.context.worker.trouble if call.context.worker is not None else ""
    if alert and not await call.plane.workers.workers(call.namespace):
        raise Unavailable(
            f"no worker is online: {alert} and is being restarted", hint="check the server log, or run `blixard doctor`"
        )
    return msgspec.structs.replace(health, url=call.context.url)


async def metrics(call: HttpCall[None]) -> Response:
    numbers = await call.plane.queries.stats(call.namespace)
    alerts: list[Trouble] = []
    with contextlib.suppress(Unavailable):  # The other metrics come from the local replica.
        alerts = await call.plane.alerts.find(call.namespace)
    demand = None
    if not any(alert.code == NO_MAJORITY for alert in alerts):
        demand = await call.plane.demand.by_queue(call.namespace)
    now = dt.datetime.now(dt.UTC)
    apps = render_apps(await call.plane.apps.apps(call.namespace), now)
    if not is_default(call.namespace):  # the process's counters cover all namespaces
        return Response(
            200, ApiMetrics().render(numbers, demand, alerts, {}, {}, now) + apps, content_type=CONTENT_TYPE
        )
    machines = await count_machines(call.context.vm_directory) if call.context.vm_directory else {}
    text = call.context.metrics.render(numbers, demand, alerts, call.plane.maintenance.counts, machines, now)
    text += render_skews(call.plane.cluster.clocks)
    return Response(200, text + apps + _render_host(call.context), content_type=CONTENT_TYPE)


def _render_host(context: ApiContext) -> bytes:
    last_backup = context.plane.find_last_backup()
    expiries = {name: each.validity.end for name, each in context.certificates.items() if each.validity}
    return render_host((last_backup or 0) / 1e6, expiries)


async def troubles(call: HttpCall[None]) -> list[Trouble]:
    """Return all alerts. Webhook and trigger names are shown only to admins."""
    found = await call.plane.alerts.find(call.namespace)
    if has_required_scopes(routes.WEBHOOKS, call.access):
        return found
    hidden = {TRIGGER_FAILURE, *WEBHOOK_FAILURES}
    return list(dict.fromkeys(_redact_name(each) if each.code in hidden else each for each in found))


def _redact_name(alert: Trouble) -> Trouble:
    kind = "trigger" if alert.code == TRIGGER_FAILURE else "webhook"
    text = f"A {kind} {'is receiving no events' if alert.code == 'webhook_hears_nothing' else 'is failing'}"
    return Trouble(code=alert.code, text=text, unblock=f"an administrator can see details with `blixard {kind} list`")


async def whoami(call: HttpCall[None]) -> Identity:
    access = call.access
    return Identity(
        name=access.name,
        role=role_of(access.scopes),
        namespace=access.namespace,
        scopes=tuple(sorted(access.scopes)),
        token=access.token_id,
        roles={name: role for name, scopes in access.places.items() if (role := role_of(scopes)) is not None},
    )


async def create_token(call: HttpCall[CreateTokenRequest]) -> CreateTokenReply:
    """Create a token. Only owners can grant the ``owner`` scope."""
    if Scope.OWNER in call.body.scopes and Scope.OWNER not in call.access.scopes:
        raise Forbidden(
            "this operation requires a token with the scope `owner`", hint="ask an owner for a token with this scope"
        )
    reply = await call.plane.tokens.create(call.namespace, call.body, made_by=call.actor)
    call.context.authenticator.note_token()
    return reply


METRICS = Endpoint(routes.METRICS, metrics)
ENDPOINTS = (
    Endpoint(routes.LIVE, live),
    Endpoint(routes.READY, ready),
    Endpoint(routes.TROUBLES, troubles),
    Endpoint(routes.CREATE_TOKEN, create_token),
    Endpoint(routes.WHOAMI, whoami),
    METRICS,
)
