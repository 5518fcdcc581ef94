"""``DurableRunner``, which starts a run and resumes it after each round of approvals."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
from collections.abc import AsyncIterator, Iterator
from typing import Any  # A run's context and output may have any type.

import agents
from agents import Agent, ModelRetrySettings, ModelSettings, RunConfig, Runner, RunResult, RunResultStreaming
from agents.run import CallModelData

from blixard.agents.approvals import Listener, Request, Timeout, wait_for_answers_async
from blixard.agents.attempt import get_attempt
from blixard.agents.retries import check_retries
from blixard.agents.runs import RUN_ID_HINT, AmbiguousRun
from blixard.job.advice import attach_hint
from blixard.job.current import find_current_job
from blixard.openai_agents.agent import prepare_run
from blixard.openai_agents.scope import SCOPE, Scope, SharedState, use_scope
from blixard.openai_agents.sessions import check_session, intercept_session

Input = str | list[agents.TResponseInputItem]
_STORED_RESPONSES_HINT = "a retry of the job replays the model's stored responses; `blixard rerun ID` gets new ones"


@dataclasses.dataclass(frozen=True, kw_only=True)
class DurableRunner:
    """Takes the place of the SDK's ``Runner``. Each model request, tool call and MCP call is a step of the current job.

    Its methods take the options of ``Runner``, and a ``run_id`` that tells equal runs of one job apart. Outside a job,
    they only call ``Runner``.

    ``emit_text`` sends the model's text to the job's stream. ``model_retries`` applies to a provider's temporary
    errors, and ``tool_retries`` to the exceptions of tools and MCP servers. A tool that needs approval suspends the job
    until ``blixard.agents.answer`` decides, or ``approval_timeout`` denies it. ``on_request`` gets each such request.
    """

    emit_text: bool = False
    model_retries: int = 5
    tool_retries: int = 0
    approval_timeout: Timeout = None
    on_request: Listener | None = None

    def __post_init__(self) -> None:
        check_retries(model_retries=self.model_retries, tool_retries=self.tool_retries)

    async def run(
        self,
        starting_agent: Agent[Any],
        input: Input,  # noqa: A002 -- the SDK's name
        *,
        run_id: str | None = None,
        **options: Any,
    ) -> RunResult:
        if find_current_job() is None:
            return await Runner.run(starting_agent, input, **options)
        run = _Run(self, starting_agent, input, run_id, options)
        with run.running(), use_scope(run.scope):
            result = await Runner.run(starting_agent, input, **run.options)
            while result.interruptions:
                result = await Runner.run(starting_agent, await run.decide(result), **run.resumption_options)
        return result

    def run_sync(self, starting_agent: Agent[Any], input: Input, **options: Any) -> RunResult:  # noqa: A002 -- the SDK's name
        try:
            loop = asyncio.get_event_loop()
        except RuntimeError:  # The loop stays, as with the SDK, because clients and sessions are bound to it.
            asyncio.set_event_loop(loop := asyncio.new_event_loop())
        if loop.is_running():
            raise agents.UserError("run_sync cannot be called from a coroutine; await run instead")
        return loop.run_until_complete(self.run(starting_agent, input, **options))

    def run_streamed(
        self,
        starting_agent: Agent[Any],
        input: Input,  # noqa: A002 -- the SDK's name
        *,
        run_id: str | None = None,
        **options: Any,
    ) -> StreamedRun:
        if find_current_job() is None:
            return StreamedRun(Runner.run_streamed(starting_agent, input, **options), None)
        run = _Run(self, starting_agent, input, run_id, options)
        with use_scope(run.scope):
            return StreamedRun(Runner.run_streamed(starting_agent, input, **run.options), run)


class StreamedRun:
    """Has the attributes of the SDK's ``RunResultStreaming``, but its events continue after an approval."""

    def __init__(self, result: RunResultStreaming, run: _Run | None) -> None:
        self._result = result
        self._run = run
        self._is_cancelled = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._result, name)

    def cancel(self, mode: Any = "immediate") -> None:
        self._is_cancelled = True
        self._result.cancel(mode)

    async def stream_events(self) -> AsyncIterator[agents.StreamEvent]:
        with contextlib.nullcontext() if (run := self._run) is None else run.running():
            while True:
                events: Any = self._result.stream_events()
                async with contextlib.aclosing(events):
                    async for event in events:
                        yield event
                if run is None or self._is_cancelled or not self._result.interruptions:
                    return
                state = await run.decide(self._result)
                with use_scope(run.scope):
                    self._result = Runner.run_streamed(run.scope.agent, state, **run.resumption_options)


class _Run:
    def __init__(
        self, runner: DurableRunner, agent: Agent[Any], items: Input, run_id: str | None, options: dict[str, Any]
    ) -> None:
        self._runner = runner
        attempt = get_attempt()
        run = attempt.add_run(agent.name, run_id)
        self._caller = run.describe_caller(options.get("context"))
        state = SharedState(
            agent.name,
            lambda: attempt.identify_run(agent.name, run_id, lambda: prompts, run),
            runner.model_retries,
            runner.tool_retries,
        )
        self.scope = Scope(state, agent)
        if isinstance(items, agents.RunState):
            self.scope.refuse("a RunState as its input", "pass the original input, since the job keeps the run's state")
        prompts = items if isinstance(items, str) else [i.get("content") for i in items if i.get("role") == "user"]
        if (session := options.get("session")) is not None:
            check_session(self.scope, session)
            intercept_session(type(session))
        config = options.get("run_config") or {}
        given = RunConfig(**config) if isinstance(config, dict) else config
        prepare_run(self.scope, given)
        changes = self._change_config(given)
        # The SDK closes a provider only if it has created the RunConfig itself.
        config = config | changes if isinstance(config, dict) else dataclasses.replace(config, **changes)
        self.options: dict[str, Any] = options | {"run_config": config}
        kept_by_state = ("context", "previous_response_id", "conversation_id")
        self.resumption_options = {name: value for name, value in self.options.items() if name not in kept_by_state}

    def _change_config(self, config: RunConfig) -> dict[str, Any]:
        changes: dict[str, Any] = {}
        settings = config.model_settings or ModelSettings()
        if settings.retry is None and self.scope.agent.model_settings.retry is None:
            # OpenAI's client would multiply the step's retries, and repeat a request that lacks credit.
            changes["model_settings"] = dataclasses.replace(settings, retry=ModelRetrySettings(max_retries=0))

        def note_speaker(data: CallModelData[Any]) -> Any:
            """Unlike the intercepted methods, this is not called for a run that a hook has started."""
            if (scope := SCOPE.get(None)) is not None and not scope.calls:
                scope.run.speaker = data.agent
            return config.call_model_input_filter(data) if config.call_model_input_filter else data.model_data

        if self._runner.emit_text and SCOPE.get(self) is self:  # A run within another one stays silent.
            changes["call_model_input_filter"] = note_speaker
        return changes

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        try:
            with get_attempt().running():
                yield
        except (agents.ModelBehaviorError, agents.MaxTurnsExceeded) as error:
            if type(error).__module__.startswith("agents."):
                attach_hint(error, _STORED_RESPONSES_HINT)
            raise

    async def decide(self, result: RunResult | RunResultStreaming) -> agents.RunState[Any]:
        """Wait for a decision on each interruption, and return the state from which the run continues."""
        name, runner = self.scope.run.name, self._runner
        await self._check_caller()
        requests = []
        for item in result.interruptions:
            key = await self.scope.make_key("approval", item.agent.name, item.call_id, item.name, item.arguments)
            requests.append(Request(key, {"tool": item.name, "arguments": _parse(item.arguments)}, is_decision=True))
        decisions = await wait_for_answers_async(
            f"{name}: ask for approval", requests, timeout=runner.approval_timeout, on_request=runner.on_request
        )
        state = result.to_state()
        for item, decision in zip(result.interruptions, decisions, strict=True):
            if decision.approved:
                state.approve(item)
            else:
                state.reject(item, rejection_message=decision.message)
        return state

    async def _check_caller(self) -> None:
        """In a replay, an equal run of another task may have taken over this one's steps, and so its answers."""

        async def describe() -> object:
            return self._caller

        name = self.scope.run.name
        if self._caller is not None:
            key = await self.scope.make_key("caller")
            if await get_attempt().step(f"{name}: check caller", key, describe) != self._caller:
                message = f"a run of {name!r} with another context has asked for this approval"
                raise AmbiguousRun(message, field="run_id", hint=RUN_ID_HINT)


def _parse(arguments: str | None) -> object:
    try:
        return json.loads(arguments or "{}", parse_constant=str)
    except ValueError:
        return arguments
