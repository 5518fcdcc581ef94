"""Runs a tool as a step, and keeps its changes to the run's context."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any  # Step results are arbitrary JSON.

from blixard.agents.attempt import Body, make_step_name
from blixard.agents.context_data import ContextWatch, apply_changes
from blixard.agents.retries import call_step
from blixard.sdk.connection import current_workflow

PEER_POLL_SECONDS = 0.005
_ENCLOSING: ContextVar[ContextWatch | None] = ContextVar("blixard watch of the enclosing tool", default=None)


async def call_tool(
    label: str,
    key: object,
    body: Body,
    *,
    retries: int = 0,
    context: object = None,
    accepts: Callable[[Exception], bool] = lambda _: True,
) -> Any:
    """Run ``body`` as a step, and return its JSON. ``accepts`` selects the errors to which ``retries`` applies."""

    async def run() -> dict[str, object]:
        return {"result": await body()}

    return (await run_tool_step(label, key, run, retries=retries, context=context, accepts=accepts))["result"]


async def run_tool_step(
    label: str, key: object, body: Body, *, retries: int, context: object, accepts: Callable[[Exception], bool]
) -> Any:
    """Like ``call_tool``, but ``body`` returns a dictionary, in which the changes are stored too."""
    if context is None:
        return await call_step(label, key, body, retries=retries, accepts=accepts)
    parent = _ENCLOSING.get()
    watch = ContextWatch(context, parent, name=make_step_name(label, key), is_running=False)

    async def run() -> object:
        while watch.must_wait() and current_workflow() is None:  # noqa: ASYNC110 -- loops may differ
            await asyncio.sleep(PEER_POLL_SECONDS)
        watch.start()
        token = _ENCLOSING.set(watch)
        try:
            result: Any = await body()
        finally:
            _ENCLOSING.reset(token)
        changes = watch.finish()
        return result if changes is None else {**result, "context": changes}

    try:
        stored = await call_step(label, key, run, retries=retries, accepts=accepts)
        apply_changes(context, stored.get("context"), label, parent)
    finally:
        watch.close()
    return stored
