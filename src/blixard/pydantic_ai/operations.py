"""Runs the operations of an agent, such as model requests and tool calls, as durable steps."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, NamedTuple  # The types of dependencies and of an operation's values vary.

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic_ai import RunContext, RunUsage, UserPromptPart, durable_exec, exceptions

from blixard.agents import retries
from blixard.agents.attempt import Body, get_attempt
from blixard.agents.retries import Fault, PermanentError
from blixard.agents.tools import run_tool_step
from blixard.errors import StepChanged
from blixard.job.current import current_job
from blixard.pydantic_ai.clients import check_stream_end

__all__ = ["PermanentError", "StepBackend", "StepCodec", "identify_run"]  # Errors that 0.9 has stored name the first.

_TEMPORARY_ERRORS = (
    exceptions.ModelRateLimitError,
    exceptions.ModelUnavailableError,
    exceptions.ModelServerError,
    exceptions.ModelConnectionError,
    exceptions.ModelRequestTimeout,
    exceptions.ModelEmptyResponseError,
)
_PERMANENT_ERRORS = (exceptions.ModelQuotaExceededError, exceptions.ModelRequestRejectedError)
_EXECUTION: ContextVar[int] = ContextVar("blixard execution of an agent step", default=1)
_TOOL_USAGE: ContextVar[RunUsage] = ContextVar("blixard usage of the running tool")
_TOOL_RESULT: TypeAdapter[Any] = TypeAdapter(durable_exec.CallToolResult, config=ConfigDict(ser_json_bytes="base64"))


class RetryRule(NamedTuple):
    retries: int = 0
    is_model: bool = False


def classify(error: Exception) -> Fault | None:
    """Describe the error of a model request, or return None if it is not the provider's."""
    if isinstance(error, exceptions.FallbackExceptionGroup):
        faults = list(map(classify, error.exceptions))
        if temporary := [fault for fault in faults if fault is not None and fault.is_temporary]:
            return min(temporary, key=lambda fault: fault.delay or 0)
        return None if None in faults else Fault(is_temporary=False)
    if not isinstance(error, exceptions.ModelAPIError):
        return retries.classify(error)
    if isinstance(error, _PERMANENT_ERRORS):
        return Fault(is_temporary=False)
    if isinstance(error, exceptions.ModelHTTPError) and not isinstance(error, _TEMPORARY_ERRORS):
        return Fault(retries.classify_status(error.status_code), error.retry_after)
    if isinstance(error, _TEMPORARY_ERRORS) or _lacks_response(error):
        return Fault(is_temporary=True, delay=error.retry_after)
    return None


def _lacks_response(error: exceptions.ModelAPIError) -> bool:
    """Some of Pydantic AI's models report an empty body or a broken stream without a category."""
    if isinstance(error, exceptions.ModelInvalidResponseError):
        body = error.body
        return not (any(map(body.get, ("choices", "output", "content"))) if isinstance(body, dict) else body)
    return type(error) is exceptions.ModelAPIError


async def identify_run(agent: str, context: RunContext[Any]) -> str:
    """Return the key of a run. It does not depend on the instructions, the model, the tools or ``deps``."""

    def list_prompts() -> object:
        parts = (part for message in context.messages for part in message.parts)
        return context.prompt, [part.content for part in parts if isinstance(part, UserPromptPart)]

    return await get_attempt().identify_run(agent, context.run_id, list_prompts)


class StepCodec(durable_exec.DurabilityCodec):
    """Pydantic AI would take a ``ValidationError`` of a stored result for bad arguments, and call the tool again."""

    def dump(self, tp: Any, value: Any) -> Any:
        if tp is durable_exec.CallToolResult:  # It is loaded as plain data, which must be what the model would see.
            return _TOOL_RESULT.dump_python(value, mode="json", by_alias=True)
        return durable_exec.JSON_CODEC.dump(tp, value)

    def load(self, tp: Any, payload: Any) -> Any:
        try:
            return durable_exec.JSON_CODEC.load(tp, payload)
        except ValidationError as error:
            hint = "the agent's code has changed; restore it, or start a new job with `blixard rerun ID`"
            raise StepChanged(f"a stored result does not have the expected type: {error}", hint=hint) from error


class _Call(durable_exec.CacheIdentity[Any]):
    """Passes an operation's run context and its subject, which is a tool's name or an event, to ``execute``."""

    def __init__(self, get_tool_name: Callable[[Any], str] | None) -> None:
        self._get_tool_name = get_tool_name

    def project(self, params: Any) -> tuple[object, ...]:
        context = params.run_context if hasattr(params, "run_context") else params.ctx
        if isinstance(params, durable_exec.EventStreamHandlerParams):  # Parallel tools may end in another order.
            return context, (params.event.event_kind, getattr(params.event, "tool_call_id", None))
        return context, self._get_tool_name and self._get_tool_name(params)


class StepBackend(durable_exec.JournalCallableOperationBackend[RetryRule]):
    def __init__(self, agent: str, model_retries: int, tool_retries: int, *, stores_events: bool) -> None:
        config = durable_exec.RoleBasedOperationConfig(
            model=RetryRule(model_retries, is_model=True),
            tool=RetryRule(tool_retries),
            event=RetryRule(),
            capability=RetryRule(),
        )
        super().__init__(agent_name=agent, config=config)
        self._agent = agent
        self._stores_events = stores_events

    def bind(
        self, operation: durable_exec.DurableOperation[Any, Any, Any]
    ) -> durable_exec.BoundDurableOperation[Any, Any, Any]:
        async def call_tool(params: Any) -> Any:
            context = dataclasses.replace(params.ctx, usage=_TOOL_USAGE.get())
            return await operation.handler(dataclasses.replace(params, ctx=context))

        async def read_stream(params: Any) -> Any:
            result = await operation.handler(params)
            check_stream_end(getattr(result, "response", result))  # It may come with its output mode.
            return result

        handler = operation.handler
        match operation.operation_id:
            case durable_exec.ToolsetCallToolId():
                handler = call_tool
            case durable_exec.ModelRequestId(streaming=True):
                handler = read_stream
        identity = _Call(operation.invocation_label)
        return super().bind(dataclasses.replace(operation, handler=handler, cache_identity=identity))

    def execution_attempt(self) -> int:
        return _EXECUTION.get()

    async def execute(
        self,
        *,
        operation_id: durable_exec.DurableOperationId,
        name: str,
        body: Body,
        cache_key: tuple[object, ...],
        config: RetryRule,
    ) -> object:
        if isinstance(operation_id, durable_exec.EventStreamHandlerId) and not self._stores_events:
            return await body()  # Only the model's text is wanted, which comes within the request's step.
        context, subject = cache_key
        label = _describe(operation_id, subject) or name.removeprefix(f"{self._agent}__")
        key: object = None
        if isinstance(context, RunContext):
            key = await identify_run(self._agent, context), context.run_step, context.tool_call_id, subject
            if isinstance(operation_id, durable_exec.ModelRequestId):
                label += f" {context.run_step}"
            elif isinstance(operation_id, durable_exec.ToolsetCallToolId):
                return await _keep_usage(
                    context.usage, body, lambda tool: self._step(label, key, tool, config, context)
                )
        return await self._step(label, key, body, config)

    async def _step(
        self, label: str, key: object, body: Body, config: RetryRule, tool_context: RunContext[Any] | None = None
    ) -> Any:
        first_execution = execution = (current_job().attempt - 1) * (config.retries + 1)
        label = f"{self._agent}: {label}"

        async def run() -> object:
            nonlocal execution
            execution += 1
            token = _EXECUTION.set(execution)
            try:
                return await body()
            finally:
                _EXECUTION.reset(token)

        try:
            if config.is_model:
                return await retries.call_model(label, key, run, retries=config.retries, classify=classify)
            if tool_context is None:
                return await retries.call_step(label, key, run, retries=config.retries, accepts=_is_retryable)
            deps = tool_context.deps
            return await run_tool_step(label, key, run, retries=config.retries, context=deps, accepts=_is_retryable)
        finally:
            durable_exec.record_durable_unit(executed=execution > first_execution)


def _is_retryable(error: Exception) -> bool:
    return not durable_exec.is_non_retryable(error)


async def _keep_usage(total: RunUsage, tool: Body, step: Callable[[Body], Awaitable[Any]]) -> object:
    """Store what a tool's own agents have used with its result, so that a replay counts it too.

    The tool gets a copy of the run's usage, which parallel tools do not change.
    """
    before = copy.copy(total)
    own = copy.copy(total)

    async def measure() -> object:
        result = await tool()
        added = None if own == before else durable_exec.JSON_CODEC.dump(RunUsage, own - before)
        return {"result": result, "usage": added}

    token = _TOOL_USAGE.set(own)
    try:
        stored = await step(measure)
    except Exception:
        total.incr(own - before)
        raise
    finally:
        _TOOL_USAGE.reset(token)
    if stored["usage"] is not None:
        total.incr(durable_exec.JSON_CODEC.load(RunUsage, stored["usage"]))
    return stored["result"]


def _describe(operation: durable_exec.DurableOperationId, tool: object) -> str | None:
    """Return a readable name for a common operation. Replays match these names, so they must not change."""
    match operation:
        case durable_exec.ModelRequestId():
            return "model request"
        case durable_exec.ToolsetCallToolId():
            return f"tool {tool}"
        case durable_exec.ToolsetValidateToolArgumentsId():
            return f"validate arguments of {tool}"
        case durable_exec.ToolsetGetToolsId():
            return f"list tools of {operation.toolset_id}"
        case durable_exec.ToolsetGetInstructionsId():
            return f"get instructions of {operation.toolset_id}"
        case durable_exec.CapabilityOperationId():
            return f"{operation.capability_id}.{operation.operation}"
        case durable_exec.EventStreamHandlerId():
            return "event handler"
    return None
