"""``BlixardDurability``, the capability that makes an agent durable."""

from __future__ import annotations

import asyncio
import datetime as dt
import secrets
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any  # A run's output may have any type.

from pydantic_ai import AgentRunResult, RunContext, UnexpectedModelBehavior, durable_exec
from pydantic_ai.agent import AbstractAgent, EventStreamHandler
from pydantic_ai.capabilities import AbstractCapability, CombinedCapability, WrapRunHandler
from pydantic_ai.models import Model
from pydantic_ai.tools import AgentDepsT

from blixard.agents.attempt import get_attempt
from blixard.agents.retries import check_retries
from blixard.agents.runs import get_steps
from blixard.errors import StepChanged
from blixard.job.advice import attach_hint
from blixard.job.current import current_job, find_current_job
from blixard.job.steps import JobSuspended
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


@dataclass(init=False)
class BlixardDurability(durable_exec.BaseDurabilityCapability[AgentDepsT]):
    """Makes each model request, tool call and MCP call of an agent a durable step of the current job.

    Outside a job, the agent runs as usual, without these retries.

    ``model_retries`` applies to rate limits and other temporary errors of a model, and ``tool_retries`` to the
    exceptions of tools and MCP servers. ``models`` names the other models that a run may select.
    ``event_stream_handler`` receives the run's events inside steps, so a replay does not repeat them. ``name`` starts
    the names of the steps, and defaults to the agent's name.
    """

    def __init__(
        self,
        *,
        model_retries: int = 5,
        tool_retries: int = 0,
        models: Mapping[str, Model] | None = None,
        event_stream_handler: EventStreamHandler[AgentDepsT] | None = None,
        name: str | None = None,
    ) -> None:
        check_retries(model_retries=model_retries, tool_retries=tool_retries)
        super().__init__(models=models, event_stream_handler=event_stream_handler, name=name)
        self._model_retries = model_retries
        self._tool_retries = tool_retries

    @property
    def engine_spec(self) -> durable_exec.DurabilityEngineSpec:  # type: ignore[override]  # it depends on the job
        return _JOB_SPEC if current_workflow() is None else _WORKFLOW_SPEC

    @property
    def in_durable_context(self) -> bool:
        return find_current_job() is not None

    def for_agent(self, agent: AbstractAgent[AgentDepsT, Any]) -> AbstractCapability[AgentDepsT]:
        bound = super().for_agent(agent)
        handlers = list_waiting_handlers(agent.root_capability)
        return CombinedCapability([RequestsObserver(handlers), bound]) if handlers else bound

    def get_durable_operation_backend(self) -> StepBackend:
        return StepBackend(self.name, self._model_retries, self._tool_retries)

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

    def external_event_waiter(self) -> SignalWaiter:
        return _WAITER.get(SignalWaiter(self.name, "", None))

    async def durable_sleep(self, seconds: float) -> None:
        if current_workflow() is not None:  # Its timers are durable, and let its other tasks continue.
            await asyncio.sleep(seconds)
            return

        async def sleep() -> None:
            current_job().sleep(max(seconds, 0))

        await get_attempt().wait(sleep)
