"""Messages and routes for deployed functions, which any program can submit by name."""

from __future__ import annotations

import datetime as dt
from typing import Any, Literal  # Arguments are arbitrary JSON.

import msgspec

from blixard.domain.job import NewJob
from blixard.domain.rules.limits import WireInt
from blixard.domain.spec import JobSpec
from blixard.domain.values.json_view import JsonView
from blixard.protocol.route import ADMIN_SCOPE, NOTHING, READ_SCOPE, SUBMIT_SCOPE, Route

ParameterKind = Literal["positional_only", "positional_or_keyword", "var_positional", "keyword_only", "var_keyword"]


class FunctionParameter(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """A parameter of a Python function. Its default value is not stored, because it may be confidential."""

    name: str
    kind: ParameterKind = "positional_or_keyword"
    has_default: bool = False

    def __str__(self) -> str:
        stars = {"var_positional": "*", "var_keyword": "**"}.get(self.kind, "")
        return f"{stars}{self.name}{'=…' if self.has_default else ''}"


class FunctionDefinition(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A function to store under its spec's name. ``job`` holds its jobs' priority, delay, inputs and keys."""

    spec: JobSpec
    job: NewJob = msgspec.field(default_factory=NewJob)
    parameters: list[FunctionParameter] = []


class DeployRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All functions of an app. They atomically replace its earlier ones, so an empty list removes the app."""

    functions: list[FunctionDefinition]


class FunctionView(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    name: str
    app: str
    parameters: list[FunctionParameter]
    deployed_at: dt.datetime


class Deployment(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """An app's functions after a deploy, and the names that it no longer has."""

    app: str
    functions: list[FunctionView]
    removed: list[str]


class FunctionCall(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A call of a deployed function. Repeating it with the same ``id`` returns the same job, even after a deploy.

    ``delay``, in seconds, ``priority`` and ``sequence`` override the function's options.
    """

    id: str | None = None
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    delay: float | None = None
    priority: WireInt | None = None
    headers: dict[str, str] = {}
    sequence: str | None = None
    types: str | None = None
    """The Python types of the arguments, which only the SDK writes."""
    from_job: str | None = None
    """The running job that makes the call, as in ``Unique``."""


class FunctionCallReply(msgspec.Struct, JsonView, frozen=True, kw_only=True):
    """The job's id. ``created`` is false if the job already existed."""

    id: str
    created: bool


DEPLOY = Route(
    name="deploy",
    summary="Replace the deployed functions of an app",
    method="PUT",
    path="/apps/{app}",
    request=DeployRequest,
    reply=Deployment,
    served_by="functions.deploy",
    scopes=ADMIN_SCOPE,
    example={
        "functions": [
            {
                "spec": {"name": "shop.summarize", "payload": {"kind": "function", "function": "shop.jobs:summarize"}},
                "parameters": [{"name": "order_id"}],
            }
        ]
    },
)
FUNCTIONS = Route(
    name="functions",
    summary="List the deployed functions and their parameters",
    method="GET",
    path="/functions",
    request=NOTHING,
    reply=list[FunctionView],
    served_by="functions.functions",
    scopes=READ_SCOPE | SUBMIT_SCOPE,
)
SUBMIT_FUNCTION = Route(
    name="submit_function",
    summary="Submit a deployed function by name",
    method="POST",
    path="/functions/{function}/jobs",
    request=FunctionCall,
    reply=FunctionCallReply,
    scopes=SUBMIT_SCOPE,
    status=201,
    audit_writes=False,
    example={"id": "order-7", "kwargs": {"order_id": 7}},
)
