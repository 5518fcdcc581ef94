"""The durable run that the current task belongs to, and the interception of the SDK's methods on its behalf."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import threading
import weakref
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, NoReturn  # The intercepted methods have many signatures.

from agents import AgentsException, UserError

from blixard.agents.attempt import Body, get_attempt, make_step_name
from blixard.agents.retries import mark_permanent
from blixard.agents.runs import get_steps
from blixard.job.current import current_job


@dataclass
class SharedState:
    """What a run shares with the agents that it calls as tools."""

    name: str
    identify: Callable[[], Awaitable[str]]
    model_retries: int
    tool_retries: int
    is_inside_step: bool = field(default_factory=lambda: get_steps().is_inside_step)
    refusal: UserError | None = None
    """The SDK would report an error within an agent's tool only to the model."""
    listings: dict[object, object] = field(default_factory=dict)
    """The latest tools of each MCP server."""
    speaker: object = None
    """The agent whose text is emitted."""
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def get_key(self) -> str:
        async with self._lock:  # Guardrails start beside the first model request.
            return await self.identify()


@dataclass(frozen=True)
class Scope:
    run: SharedState
    agent: Any
    calls: tuple[str, ...] = ()
    """The IDs of the calls of agents as tools that have led here."""
    failures: list[Callable[[], Awaitable[object]]] = field(default_factory=list)
    """Each makes the failure of a step final, once the innermost of those calls has reported it to its model."""

    @property
    def emits_text(self) -> bool:
        return self.run.speaker is self.agent and not self.calls

    async def make_key(self, *subject: object) -> tuple[object, ...]:
        """Return a key that ends in the number of times that this subject has come up here."""
        key = await self.run.get_key(), self.calls, *subject
        counts = get_attempt().counts
        counts[key] += 1
        return *key, counts[key]

    async def call(
        self, step: Callable[..., Awaitable[Any]], label: str, key: object, body: Body, **options: Any
    ) -> Any:
        """Run a step. A retry of the job would repeat a failed one, and so revive an agent that has been given up."""
        mark, message = f"{label} has failed", ""

        async def describe() -> str:
            return message

        if self.calls and make_step_name(mark, key) in current_job().list_stored_steps():
            raise AgentsException(await get_attempt().step(mark, key, describe))
        try:
            return await step(label, key, unscoped(body), **options)
        except Exception as error:
            message = str(error)
            self.failures.append(lambda: get_attempt().step(mark, key, describe))
            raise

    def refuse(self, feature: str, remedy: str) -> NoReturn:
        error = UserError(f"the agent {self.agent.name!r} cannot run durably with {feature}; {remedy}")
        mark_permanent(error)
        self.run.refusal = error
        raise error


SCOPE: ContextVar[Scope | None] = ContextVar("blixard scope of the agent run")
"""It is None within the run's steps, and unset outside runs."""
_DISPATCHERS: weakref.WeakSet[Callable[..., Any]] = weakref.WeakSet()
_LOCK = threading.Lock()


def find_scope() -> Scope | None:
    """A step that a hook has started has no scope either, since a replay skips it."""
    scope = SCOPE.get(None)
    return scope if scope is not None and get_steps().is_inside_step == scope.run.is_inside_step else None


@contextlib.contextmanager
def use_scope(scope: Scope | None) -> Iterator[None]:
    token = SCOPE.set(scope)
    try:
        yield
    finally:
        SCOPE.reset(token)


def unscoped(body: Body) -> Body:
    """Return the body of a step. Whatever it does with the SDK is part of that step."""

    async def run() -> object:
        with use_scope(None):
            return await body()

    return run


def list_subclasses(cls: type) -> Iterator[type]:
    yield cls
    subclass: type
    for subclass in cls.__subclasses__():
        yield from list_subclasses(subclass)


def intercept(cls: type, name: str, handler: Callable[..., Any]) -> None:
    """Within durable runs, replace a method by ``handler(scope, instance, method, *arguments)``.

    Copies of the agents would leave out those that are tools, since the SDK hides them in closures.
    """
    with _LOCK:
        method = getattr(cls, name)
        if method in _DISPATCHERS or getattr(method, "__isabstractmethod__", False):
            return

        def dispatch(self: object, /, *args: Any, **kwargs: Any) -> Any:
            if (scope := find_scope()) is None:
                return method(self, *args, **kwargs)
            return handler(scope, self, functools.partial(method, self), *args, **kwargs)

        async def dispatch_async(self: object, /, *args: Any, **kwargs: Any) -> Any:
            return await dispatch(self, *args, **kwargs)

        dispatcher = functools.wraps(method)(dispatch_async if inspect.iscoroutinefunction(method) else dispatch)
        _DISPATCHERS.add(dispatcher)
        setattr(cls, name, dispatcher)
