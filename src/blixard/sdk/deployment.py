"""Deploys an app's functions, and submits deployed functions by name."""

from __future__ import annotations

import datetime as dt
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol, TypedDict, Unpack, cast  # Results are arbitrary JSON.

import msgspec

from blixard.client.async_client import AsyncClient
from blixard.domain.payload import Encoding
from blixard.domain.values.option_values import Key, check_option_values, parse_optional_key
from blixard.domain.values.typed_json import find_types
from blixard.errors import InvalidRequest
from blixard.protocol.jobs.functions import (
    Deployment,
    FunctionCall,
    FunctionDefinition,
    FunctionParameter,
    ParameterKind,
)
from blixard.sdk.connection import AppConnection, current_workflow
from blixard.sdk.function import JobFunction
from blixard.sdk.handle import JobHandle
from blixard.sdk.scheduling import name_schedules, sync_schedules
from blixard.sdk.submitting.arguments import find_signature
from blixard.sdk.transaction import current_transaction
from blixard.sdk.values import encode_arguments

logger = logging.getLogger(__name__)


class _App(Protocol):
    name: str
    functions: dict[str, JobFunction[..., Any]]
    replaced: dict[str, JobFunction[..., Any]]
    scheduled: list[JobFunction[..., Any]]


async def deploy_app(
    apps: Sequence[_App], client: AsyncClient, *, prune: bool, report: Callable[[str], None] = logger.warning
) -> Deployment:
    """Upload and store the functions of apps that share a name, and then sync their schedules."""
    name, definitions = apps[0].name, []
    scheduled = name_schedules([each for app in apps for each in app.scheduled])  # This raises before any change.
    for repeated in (each for app in apps for each in app.replaced):
        report(f"{repeated} is declared several times, and only the last one is deployed: use distinct functions")
    for template in (function.template for app in apps for function in app.functions.values()):
        if template.options.encoding not in {None, Encoding.JSON, Encoding.TYPED}:
            report(f"{template.name} is skipped: only json and typed functions can be submitted by name")
            continue
        prepared = await template.prepare(client)
        job = msgspec.structs.replace(prepared.model, inputs=prepared.inputs)
        definitions.append(FunctionDefinition(spec=prepared.spec, job=job, parameters=_describe(template.function)))
    deployment = await client.functions.deploy(name, definitions)
    await sync_schedules(name, list(scheduled.values()), client, prune=prune, report=report)
    return deployment


def _describe(function: Callable[..., object]) -> list[FunctionParameter]:
    if (signature := find_signature(function)) is None:
        return _describe(lambda *args, **kwargs: (args, kwargs))
    return [
        FunctionParameter(
            name=name, kind=cast("ParameterKind", each.kind.name.lower()), has_default=each.default is not each.empty
        )
        for name, each in signature.parameters.items()
    ]


class CallOptions(TypedDict, total=False):
    id: str
    delay: float | dt.timedelta
    priority: int
    sequence: Key


class DeployedFunction:
    """A reference to a deployed function, returned by ``App.function``. Its results cannot have your own classes."""

    def __init__(
        self, connection: AppConnection, name: str, options: Mapping[str, Any], encoding: Encoding | None
    ) -> None:
        self._encoding = encoding
        self.name = name
        self._connection = connection
        self._options = options

    def options(self, **changes: Unpack[CallOptions]) -> DeployedFunction:
        """Return a copy with a ``delay``, ``priority``, ``sequence`` or ``id``. An id makes ``submit`` idempotent."""
        for name in changes.keys() - CallOptions.__optional_keys__:
            hint = "only id, delay, priority and sequence can change; set others where the function is declared"
            raise InvalidRequest(f"a deployed function has no option {name!r}", field=name, hint=hint)
        check_option_values(changes)
        if isinstance(delay := changes.get("delay"), dt.timedelta):
            changes["delay"] = delay.total_seconds()
        options = {**self._options, **changes}
        options["sequence"] = parse_optional_key("sequence", options.get("sequence"))
        return DeployedFunction(self._connection, self.name, options, self._encoding)

    def submit(self, /, *args: object, **kwargs: object) -> JobHandle[Any]:
        """Durably submit a call. Raises ``NotFound``, or ``InvalidRequest`` if it does not match the parameters."""
        call, client = self._bind(args, kwargs), self._connection.client
        return JobHandle(client, client.functions.submit(self.name, call), self._encoding)

    async def submit_async(self, /, *args: object, **kwargs: object) -> JobHandle[Any]:
        """Asynchronous version of ``submit``."""
        call, client = self._bind(args, kwargs), self._connection.client
        job_id = await client.call_async(lambda opened: opened.functions.submit(self.name, call))
        return JobHandle(client, job_id, self._encoding)

    def _bind(self, args: Sequence[object], kwargs: Mapping[str, object]) -> FunctionCall:
        if current_workflow() is not None or current_transaction(self._connection) is not None:
            raise InvalidRequest(
                "a workflow or transaction cannot submit a function by name", hint="import the function and submit it"
            )
        self._connection.check_test_submission(self.name)
        data = encode_arguments(self._encoding, args, kwargs)
        plain, named = msgspec.json.decode(data)
        headers = self._connection.hooks.make_headers()
        return FunctionCall(args=plain, kwargs=named, types=find_types(data), headers=headers, **self._options)
