"""Function tools and MCP calls as steps."""

from __future__ import annotations

import copy
import dataclasses
import itertools
import json
from collections.abc import Callable
from typing import Any  # Tools take and return anything.

from agents import Agent, FunctionTool, ModelBehaviorError, RunContextWrapper, ToolApprovalItem, ToolOriginType
from agents import tool as sdk
from agents.tool_context import ToolContext

from blixard.agents.attempt import get_attempt
from blixard.agents.retries import call_step
from blixard.agents.tools import call_tool
from blixard.job.advice import NonRetryable
from blixard.openai_agents.scope import Scope, unscoped, use_scope
from blixard.openai_agents.values import dump_value, load_value


def make_durable(scope: Scope, tool: FunctionTool) -> FunctionTool:
    if isinstance(tool.on_invoke_tool, _Invoker):  # A subclass of Agent has called super().
        return tool
    durable = copy.copy(tool)
    origin = sdk.get_function_tool_origin(tool)
    if origin is not None and origin.type is ToolOriginType.AGENT_AS_TOOL:
        durable.on_invoke_tool = _AgentInvoker(scope, tool)
    else:
        durable.on_invoke_tool = _Invoker(scope, tool)
        durable.timeout_seconds = None  # It applies within the step, so that a replay times out too.
    if callable(tool.needs_approval):
        durable.needs_approval = _Invoker(scope, tool).needs_approval
    return durable


def _is_retryable(error: Exception) -> bool:
    """The model's invalid arguments would not improve."""
    return not isinstance(error, NonRetryable | ModelBehaviorError)


@dataclasses.dataclass(eq=False)
class _Invoker:
    scope: Scope
    tool: FunctionTool

    async def __call__(self, context: ToolContext[Any], arguments: str) -> Any:
        tool, retries = self.tool, self.scope.run.tool_retries
        tries = itertools.count(1)
        live: list[Any] = []

        async def handle_failure(context: RunContextWrapper[Any], error: Exception) -> Any:
            if _is_retryable(error):
                return None
            return await sdk.maybe_invoke_function_tool_failure_error_function(
                function_tool=tool, context=context, error=error
            )

        async def call() -> object:
            # The SDK turns an exception into a message to the model, which must wait for the last try.
            is_last = next(tries) > retries
            current = tool if is_last else sdk.set_function_tool_failure_error_function(copy.copy(tool), handle_failure)
            live[:] = [await sdk.invoke_function_tool(function_tool=current, context=context, arguments=arguments)]
            return dump_value(live[0], is_json=tool.output_json_schema is not None)

        label = f"{self.scope.agent.name}: tool {tool.name}"
        key = await self.scope.make_key("tool", context.tool_call_id, tool.qualified_name, arguments)
        stored = await self.scope.call(
            call_tool, label, key, call, retries=retries, context=context.context, accepts=_is_retryable
        )
        output = live[0] if live else load_value(stored)
        if tool.output_json_schema is not None and isinstance(output, str) and not output.lstrip().startswith("{"):
            # Only this tells the runner that the output reports a failure, to which the schema does not apply.
            await sdk.maybe_invoke_function_tool_failure_error_function(
                function_tool=tool, context=context, error=ModelBehaviorError(output)
            )
        return output

    async def needs_approval(self, context: RunContextWrapper[Any], arguments: dict[str, Any], call_id: str) -> bool:
        """Store the decision, or a replay could run a call that has been denied."""
        predicate: Any = self.tool.needs_approval

        async def decide() -> bool:
            if not self._gets_exactly(arguments):
                return True
            needed = predicate(context, arguments, call_id)
            return bool(await needed if hasattr(needed, "__await__") else needed)

        label = f"{self.scope.agent.name}: check approval of {self.tool.name}"
        key = await self.scope.make_key("needs approval", call_id, self.tool.qualified_name)
        return bool(await get_attempt().step(label, key, unscoped(decide)))

    def _gets_exactly(self, arguments: dict[str, Any]) -> bool:
        """The SDK asks for approval if validation may change what the predicate sees, but only for its own invokers."""
        if not hasattr(self.tool, "__wrapped__"):
            return True
        tool = copy.copy(self.tool)
        tool.is_enabled = True
        namespace = tool.qualified_name.removesuffix(tool.name).removesuffix(".") or None
        call = {"type": "function_call", "name": tool.name, "call_id": "check", "arguments": json.dumps(arguments)}
        agent = Agent[Any]("check", tools=[tool])
        effective = ToolApprovalItem(agent, call, tool_name=tool.name, tool_namespace=namespace).effective_arguments
        return json.dumps(effective, sort_keys=True) == json.dumps(arguments, sort_keys=True)


class _AgentInvoker(_Invoker):
    """The agent's own calls are the steps. A replay must run it again, so that the SDK knows its pending approvals."""

    async def __call__(self, context: ToolContext[Any], arguments: str) -> Any:
        scope = dataclasses.replace(self.scope, calls=(*self.scope.calls, context.tool_call_id), failures=[])
        try:
            with use_scope(scope):
                output = await self.tool.on_invoke_tool(context, arguments)
        except Exception:
            self.scope.failures.extend(scope.failures)
            raise
        if scope.run.refusal is not None:
            raise scope.run.refusal
        for make_final in scope.failures:
            await make_final()
        return output


async def list_tools(scope: Scope, server: Any, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> list[Any]:
    """List an MCP server's tools. The SDK does so in each turn, so only a list that has changed is stored."""
    from mcp.types import Tool  # It takes long to import.

    key = await scope.make_key("list tools", scope.agent.name, server.name)
    listings, subject = scope.run.listings, key[:-1]

    async def call() -> object:
        tools = await method(*args, **kwargs)
        listing = [tool.model_dump(mode="json", by_alias=True, exclude_unset=True) for tool in tools]
        return None if listing == listings.get(subject) else listing

    label = f"{scope.agent.name}: list tools of {server.name}"
    stored = await scope.call(call_step, label, key, call, retries=scope.run.tool_retries, accepts=_is_retryable)
    listing: Any = listings[subject] if stored is None else stored
    listings[subject] = listing
    return [Tool.model_validate(tool) for tool in listing]
