"""Deployed functions. A name is resolved at submission, so a deploy does not change existing jobs."""

from __future__ import annotations

import difflib
from inspect import Parameter, Signature

import msgspec

from blixard.core.services.core import Core
from blixard.core.services.jobs.submissions import SubmissionService
from blixard.core.storage.slices import in_turns
from blixard.domain.identifiers.ids import check_id
from blixard.domain.job import NewJob
from blixard.domain.payload import Encoding, FunctionPayload
from blixard.domain.rules.limits import MAX_FUNCTIONS, MAX_PARAMETERS_BYTES
from blixard.errors import Conflict, ConstraintFailed, IdTaken, InvalidRequest, LimitExceeded, NotFound
from blixard.protocol.jobs import SubmitRequest
from blixard.protocol.jobs.functions import (
    Deployment,
    DeployRequest,
    FunctionCall,
    FunctionCallReply,
    FunctionDefinition,
    FunctionView,
)

_encode_sorted = msgspec.json.Encoder(order="sorted").encode


class FunctionService:
    def __init__(self, core: Core, submissions: SubmissionService) -> None:
        self._outboxes = core.repositories.outboxes
        self._functions = core.repositories.functions
        self._jobs = core.repositories.jobs
        self._submissions = submissions
        self._clock = core.clock

    async def deploy(self, namespace: str, app: str, request: DeployRequest) -> Deployment:
        """Atomically replace an app's functions. Raises the errors of a submission, or ``Conflict``."""
        if len(request.functions) > MAX_FUNCTIONS:
            raise _limit_error()
        checked: dict[str, FunctionDefinition] = {}
        async for function in in_turns(request.functions):
            if (name := check_id(function.spec.name, field="name")) in checked:
                raise InvalidRequest(f"several functions are named {name}", field="name", hint="set distinct names")
            checked[name] = await self._check(namespace, function)
        before = await self.functions(namespace)
        try:
            await self._functions.replace(
                namespace, app, list(checked.values()), now=self._clock.now(), max_count=MAX_FUNCTIONS
            )
        except ConstraintFailed:
            for other in await self.functions(namespace):
                if other.app != app and other.name in checked:
                    hint = "choose another name, or deploy that app without the function first"
                    raise Conflict(f"{other.name} belongs to the app {other.app}", hint=hint) from None
            raise _limit_error() from None
        if not checked:  # The app is being removed. A relay that still runs will report again.
            await self._outboxes.remove(namespace, app)
        return Deployment(
            app=app,
            functions=[view for view in await self.functions(namespace) if view.app == app],
            removed=[view.name for view in before if view.app == app and view.name not in checked],
        )

    async def _check(self, namespace: str, function: FunctionDefinition) -> FunctionDefinition:
        """Validate a function, and return it with its named image resolved."""
        name, payload, job = function.spec.name, function.spec.payload, function.job
        if not isinstance(payload, FunctionPayload) or payload.encoding not in {Encoding.JSON, Encoding.TYPED}:
            raise InvalidRequest(f"{name} is not a function with the encoding json or typed", field="spec.payload")
        for field in ("id", "arguments", "arguments_blob", "after", "results", "headers", "types"):
            if getattr(job, field) != getattr(NewJob(), field):
                raise InvalidRequest(f"{name}: a deployed function cannot set {field}", field=f"job.{field}")
        if len(msgspec.json.encode(function.parameters)) > MAX_PARAMETERS_BYTES:
            raise LimitExceeded(f"{name} has too many parameters (MAX_PARAMETERS_BYTES)", field="parameters")
        try:
            _make_signature(function)
        except (ValueError, IndexError) as error:  # An empty name raises IndexError.
            raise InvalidRequest(f"{name} has invalid parameters: {error}", field="parameters") from None
        spec = await self._submissions.resolve_image(namespace, function.spec)
        await self._submissions.check(namespace, SubmitRequest(spec=spec, jobs=[job]), is_recurring=False)
        return msgspec.structs.replace(function, spec=spec)

    async def functions(self, namespace: str) -> list[FunctionView]:
        return await self._functions.list_all(namespace)

    async def submit(
        self, namespace: str, name: str, call: FunctionCall, *, submitter: str = "", actor: int | None = None
    ) -> FunctionCallReply:
        """Submit a call of a deployed function. Raises the errors of a submission, or ``NotFound``."""
        if repeated := await self._find_repeated(namespace, name, call):
            return repeated
        if (function := await self._functions.find(namespace, name)) is None:
            close = difflib.get_close_matches(name, [view.name for view in await self.functions(namespace)], n=1)
            hint = f"did you mean {close[0]}?" if close else "deploy it with `blixard deploy FILE.py`"
            raise NotFound(f"there is no deployed function {name!r}", hint=hint)
        request = SubmitRequest(spec=function.spec, jobs=[_make_job(function, call)])
        try:
            reply = await self._submissions.submit(namespace, request, submitter=submitter, actor=actor)
        except IdTaken:
            if repeated := await self._find_repeated(namespace, name, call):  # It was stored concurrently.
                return repeated
            raise
        except InvalidRequest as error:
            error.field = error.field and error.field.removeprefix("jobs[0].")
            raise
        return FunctionCallReply(id=reply.ids[0], created=bool(reply.created))

    async def _find_repeated(self, namespace: str, name: str, call: FunctionCall) -> FunctionCallReply | None:
        """Find the job of an earlier, equal call. What the function declares is not compared: a deploy changes it."""
        job = None if call.id is None else await self._jobs.find_by_id(namespace, check_id(call.id))
        if job is None or job.spec.name != name or call.sequence not in {None, job.sequence}:
            return None
        is_same = _encode_sorted(msgspec.json.decode(job.arguments)) == _encode_sorted([call.args, call.kwargs])
        return FunctionCallReply(id=job.id, created=False) if is_same else None


def _make_job(function: FunctionDefinition, call: FunctionCall) -> NewJob:
    signature, job = _make_signature(function), function.job
    try:
        signature.bind_partial(*call.args, **call.kwargs)  # Report a misspelled name before the one that is missing.
        signature.bind(*call.args, **call.kwargs)
    except TypeError as error:
        hint = f"its parameters are ({', '.join(map(str, function.parameters))})"
        raise InvalidRequest(f"{function.spec.name}: {error!s:.300}", field="kwargs", hint=hint) from None
    if call.delay is not None:
        job = msgspec.structs.replace(job, delay=call.delay, run_at=None)
    if call.sequence is not None:
        job = msgspec.structs.replace(job, sequence=call.sequence)
    if job.unique is not None:
        job = msgspec.structs.replace(job, unique=msgspec.structs.replace(job.unique, from_job=call.from_job))
    priority = job.priority if call.priority is None else call.priority
    arguments = msgspec.Raw(msgspec.json.encode([call.args, call.kwargs]))
    return msgspec.structs.replace(
        job, id=call.id, arguments=arguments, priority=priority, headers=call.headers, types=call.types
    )


def _make_signature(function: FunctionDefinition) -> Signature:
    return Signature(
        [
            Parameter(each.name, getattr(Parameter, each.kind.upper()), default=each.has_default or Parameter.empty)
            for each in function.parameters
        ]
    )


def _limit_error() -> LimitExceeded:
    return LimitExceeded(
        f"a namespace can have at most {MAX_FUNCTIONS} deployed functions (MAX_FUNCTIONS)",
        field="functions",
        hint="remove an app with `blixard undeploy APP`",
    )
