"""An app's submit hooks, which set a job's headers, and its middleware, which surrounds each attempt."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextvars import Context, ContextVar, copy_context
from typing import Any, TypeVar

from blixard.domain.job_io.headers import check_headers

R = TypeVar("R")
Middleware = Callable[[Any], Iterator[object]]  # It takes a ``JobContext``, whose module imports this one.
SUBMITTED_JOBS: ContextVar[int | None] = ContextVar("blixard jobs that share the headers", default=1)
"""Inside a submit hook, the number of jobs that get the headers, or None if it is unknown."""
IS_EXITING: ContextVar[bool] = ContextVar("blixard workflow is exiting", default=False)
"""Inside middleware, whether the process is about to exit without running ``atexit`` handlers."""
_declared: weakref.WeakKeyDictionary[object, Hooks] = weakref.WeakKeyDictionary()
_open_workflows: dict[object, tuple[Context, contextlib.ExitStack[None]]] = {}


class Hooks:
    """The hooks of one app, in declaration order."""

    def __init__(self) -> None:
        self.on_submit: list[Callable[[dict[str, str]], object]] = []
        self.middleware: list[Middleware] = []
        self._json_functions: weakref.WeakSet[object] = weakref.WeakSet()
        self.strict_replay = True
        """Whether a workflow stops, instead of warning, before a deploy makes it repeat a child."""

    def attach(self, function: object, *, is_json: bool = False) -> None:
        """Apply the hooks to a function. Workers find functions by name, which need not lead through the app."""
        with contextlib.suppress(TypeError):  # Some callables are unhashable or have no weak references.
            _declared[function] = self
            (self._json_functions.add if is_json else self._json_functions.discard)(function)

    def declares_json(self, function: object) -> bool:
        """Return whether the function sets ``encoding="json"``, which a spec cannot tell from the default."""
        return (
            bool(self._json_functions) and getattr(function, "__blixard_function__", function) in self._json_functions
        )

    def make_headers(self, jobs: int | None = 1) -> dict[str, str]:
        """Run the submit hooks and return the headers. Call this in the submitter's own thread or task."""
        headers: dict[str, str] = {}
        if not self.on_submit:
            return headers
        token = SUBMITTED_JOBS.set(jobs)
        try:
            for hook in self.on_submit:
                hook(headers)
        finally:
            SUBMITTED_JOBS.reset(token)
        check_headers(headers := _drop_unset(headers))
        return headers

    def around(self, job: object) -> contextlib.ExitStack[None]:
        """Start the middleware, and return a context manager that finishes it."""
        with contextlib.ExitStack[None]() as stack:
            for middleware in self.middleware:
                stack.enter_context(_Layer(middleware, job))
            return stack.pop_all()

    def run(self, job: object, work: Callable[[], R]) -> R:
        """Call ``work`` inside the middleware. The context is copied, or the next job would see its variables."""

        def call() -> R:
            with self.around(job):
                return work()

        return copy_context().run(call)

    async def run_async(self, job: object, work: Callable[[], Awaitable[R]]) -> R:
        with self.around(job):
            return await work()

    def run_workflow(self, job: object, work: Callable[[], R]) -> R:
        """Like ``run``, but keep the middleware's context free, so that any thread can call ``finish_middleware``."""
        context = copy_context()
        _open_workflows[job] = context, context.run(self.around, job)
        try:
            value = context.copy().run(work)
        except BaseException as error:
            _finish(job, error)
            raise
        _finish(job, None)
        return value


def find_hooks(function: object) -> Hooks:
    """Return the hooks of the app that declared a function, or empty ones."""
    try:
        return _declared.get(getattr(function, "__blixard_function__", function), _NO_HOOKS)
    except TypeError:
        return _NO_HOOKS


def finish_middleware(job: object, error: BaseException) -> BaseException:
    """Finish the middleware of a workflow that ends without unwinding, and return the attempt's error."""
    try:
        _finish(job, error, is_exiting=True)
    except BaseException as own:  # noqa: BLE001 -- becomes the job's outcome
        return own
    return error


def _finish(job: object, error: BaseException | None, *, is_exiting: bool = False) -> None:
    if (found := _open_workflows.pop(job, None)) is not None:
        context, stack = found
        context.run(IS_EXITING.set, is_exiting)
        context.run(stack.__exit__, None if error is None else type(error), error, None)


def _is_failure(error: BaseException) -> bool:
    from blixard.job.steps import is_suspension  # Imported lazily: submitters do not need it.

    return bool(error.code) if isinstance(error, SystemExit) else not is_suspension(error)


def _drop_unset(headers: Mapping[str, str | None]) -> dict[str, str]:
    return {name: value for name, value in headers.items() if value is not None}


class _Layer:
    """Runs one middleware. Unlike ``contextlib.contextmanager``, it never suppresses an exception."""

    def __init__(self, middleware: Middleware, job: object) -> None:
        self._manager = contextlib.contextmanager(middleware)(job)

    def __enter__(self) -> None:
        self._manager.__enter__()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        if error is None or not _is_failure(error):
            self._manager.__exit__(None, None, None)
        else:
            frames = error.__traceback__
            self._manager.__exit__(kind, error, frames)
            error.__traceback__ = frames


_NO_HOOKS = Hooks()
