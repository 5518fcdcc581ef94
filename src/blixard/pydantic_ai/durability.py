"""``BlixardDurability``, the capability that makes an agent durable."""

from __future__ import annotations

import asyncio
import datetime as dt
import secrets
from collections.abc import AsyncIterable, AsyncIterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any  # A run's output may have any type.

from pydantic_ai import AgentRunResult, RunContext, UnexpectedModelBehavior, durable_exec
from pydantic_ai.agent import AbstractAgent, EventStreamHandler
from pydantic_ai.capabilities import AbstractCapability, CombinedCapability, WrapRunHandler
from pydantic_ai.messages import AgentStreamEvent, PartDeltaEvent, PartStartEvent, TextPart, TextPartDelta
from pydantic_ai.models import Model, ModelRequestContext
from pydantic_ai.tools import AgentDepsT

from blixard.agents.attempt import get_attempt
from blixard.agents.retries import check_retries
from blixard.agents.runs import get_steps
from blixard.errors import StepChanged
from blixard.job.advice import attach_hint
from blixard.job.current import current_job, find_current_job
from blixard.job.steps import JobSuspended
from blixard.pydantic_ai.clients import disable_retries
from blixard.pydantic_ai.operations import StepBackend, StepCodec, identify_run
from blixard.pydantic_ai.waits import RequestsObserver, SignalWaiter, list_waiting_handlers
from blixard.sdk.connection import current_workflow

_WAITER: ContextVar[SignalWaiter] = ContextVar("blixard waiter of the agent run")
_STORED_RESPONSES_HINT = (
    "a retry of the job replays the model's stored responses; to get new ones, use `blixard rerun ID`, and to let the "
    "model correct itself, raise the agent's own `retries`"
)
_WORKFLOW_SPEC = durable_exec.DurabilityEngineSpec(
    engine_name="Blixard",
    durable_unit_noun="step",
    durable_container_noun="job",
    codec=StepCodec(),
    # A replay connects to an MCP server only if it has a new call to make.
    toolset_lifecycles={"function": "enter-always", "mcp": "enter-in-durable-unit", "dynamic": "enter-never"},
    # The calls of toolsets that are passed to a single run would not be steps.
    unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
    nondeterminism_error_types=(StepChanged,),
)
_JOB_SPEC = replace(_WORKFLOW_SPEC, control_flow_error_types=(JobSuspended,))
"""Only an ordinary job is suspended by an exception. Pydantic AI must not clean up after it as after a failure."""


def _add_emitter(handler: EventStreamHandler[AgentDepsT] | None) -> EventStreamHandler[AgentDepsT]:
    """Return a handler that also emits the model's text. Pydantic AI calls it inside the request's step."""

    async def handle(ctx: RunContext[AgentDepsT], events: AsyncIterable[AgentStreamEvent]) -> None:
        stream = _emit_text(events)
        if handler is not None:
            await handler(ctx, stream)
        async for _ in stream:
            pass

    return handle


async def _emit_text(events: AsyncIterable[AgentStreamEvent]) -> AsyncIterator[AgentStreamEvent]:
    job = find_current_job()
    async for event in events:
        match event:
            case PartStartEvent(part=TextPart(content=text)) | PartDeltaEvent(delta=TextPartDelta(content_delta=text)):
                if text and job is not None:
                    job.emit(text)
        yield event


@dataclass(init=False)
class BlixardDurability(durable_exec.BaseDurabilityCapability[AgentDepsT]):
    """Makes each model request, tool call and MCP call of an agent a durable step of the current job.

    Outside a job, the agent runs as usual, without these retries.

    ``model_retries`` applies to rate limits and other temporary errors of a model, and ``tool_retries`` to the
    exceptions of tools and MCP servers. ``emit_text`` emits the model's text to the job's stream as it arrives.
    ``models`` names the other models that a run may select.
    ``event_stream_handler`` receives the run's events inside steps, so a replay does not repeat them. ``name`` starts
    the names of the steps, and defaults to the agent's name.
    """

    def __init__(
        self,
        *,
        model_retries: int = 5,
        tool_retries: int = 0,
        emit_text: bool = False,
        models: Mapping[str, Model] | None = None,
        event_stream_handler: EventStreamHandler[AgentDepsT] | None = None,
        name: str | None = None,
    ) -> None:
        check_retries(model_retries=model_retries, tool_retries=tool_retries)
        handler = _add_emitter(event_stream_handler) if emit_text else event_stream_handler
        super().__init__(models=models, event_stream_handler=handler, name=name)
        self._has_own_handler = event_stream_handler is not None
        self._model_retries = model_retries
        self._tool_retries = tool_retries

    @property
    def engine_spec(self) -> durable_exec.DurabilityEngineSpec:  # type: ignore[override]  # it depends on the job
        return _JOB_SPEC if current_workflow() is None else _WORKFLOW_SPEC

    @property
    def in_durable_context(self) -> bool:
        return find_current_job() is not None

    @property
    def has_wrap_run_event_stream(self) -> bool:
        return super().has_wrap_run_event_stream and (self._has_own_handler or self.in_durable_context)

    def for_agent(self, agent: AbstractAgent[AgentDepsT, Any]) -> AbstractCapability[AgentDepsT]:
        bound = super().for_agent(agent)
        handlers = list_waiting_handlers(agent.root_capability)
        return CombinedCapability([RequestsObserver(handlers), bound]) if handlers else bound

    def get_durable_operation_backend(self) -> StepBackend:
        return StepBackend(self.name, self._model_retries, self._tool_retries, stores_events=self._has_own_handler)

    def get_default_run_id(self) -> str | None:
        if not self.in_durable_context:
            return None
        run_id = self._make_run_id()
        get_attempt().default_run_ids.add(run_id)
        return run_id

    def _make_run_id(self) -> str:
        # A replay skips a run inside a step, so counting it would change the ids of later runs.
        if get_steps().is_inside_step:
            return secrets.token_hex(16)
        job = current_job()
        if current_workflow() is not None:  # A counter would start again after continue_as_new.
            return job.step("agent run id", secrets.token_hex, 16)
        counts = get_attempt().counts
        counts[self.name] += 1
        return f"{job.id}:{self.name}:{counts[self.name]}"

    def get_default_conversation_id(self, run_id: str) -> str | None:
        if not self.in_durable_context:
            return None
        get_attempt().add_run(self.name, run_id)  # Unlike wrap_run, this hook runs in the task of the run's caller.
        return durable_exec.conversation_id_from_run_id(run_id)

    async def get_run_start_time(self, run_id: str) -> dt.datetime | None:
        if not self.in_durable_context:
            return None

        async def read_clock() -> str:
            return dt.datetime.now(dt.UTC).isoformat()

        return dt.datetime.fromisoformat(await get_attempt().step(f"{self.name}: start time", run_id, read_clock))

    async def wrap_run(self, ctx: RunContext[AgentDepsT], *, handler: WrapRunHandler) -> AgentRunResult[Any]:
        if not self.in_durable_context:
            return await super().wrap_run(ctx, handler=handler)
        attempt = get_attempt()
        key = await identify_run(self.name, ctx)
        caller = attempt.runs[self.name, ctx.run_id].describe_caller(ctx.deps)
        token = _WAITER.set(SignalWaiter(self.name, key, caller))
        try:
            with attempt.running(), durable_exec.replay_scope():
                return await super().wrap_run(ctx, handler=handler)
        except UnexpectedModelBehavior as error:
            attach_hint(error, _STORED_RESPONSES_HINT)
            raise
        finally:
            _WAITER.reset(token)

    async def prepare_model_request(
        self, ctx: RunContext[AgentDepsT], request_context: ModelRequestContext
    ) -> ModelRequestContext:
        request = await super().prepare_model_request(ctx, request_context)
        if not self.in_durable_context:
            return request
        return replace(request, model_settings=disable_retries(request.model, request.model_settings))

    def external_event_waiter(self) -> SignalWaiter:
        return _WAITER.get(SignalWaiter(self.name, "", None))

    async def durable_sleep(self, seconds: float) -> None:
        if current_workflow() is not None:  # Its timers are durable, and let its other tasks continue.
            await asyncio.sleep(seconds)
            return

        async def sleep() -> None:
            current_job().sleep(max(seconds, 0))

        await get_attempt().wait(sleep)
