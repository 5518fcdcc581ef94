"""A workflow's event loop. It receives outcomes only when its tasks are idle, and its timers are durable."""

from __future__ import annotations

import asyncio
import functools
import itertools
import math
import selectors
import sys
import threading
from asyncio import _enter_task, _leave_task
from collections import deque
from collections.abc import Callable, Generator
from contextvars import Context, ContextVar, copy_context
from typing import Any  # asyncio passes arbitrary callbacks, arguments and results.

from blixard.sdk.replay.attempt import IN_STEP
from blixard.sdk.replay.scheduler import WorkflowScheduler
from blixard.sdk.replay.waits import Lane, Wait, name_timer

MAX_SPINS = 10_000
"""Iterations after which the loop counts as idle, so that ``await asyncio.sleep(0)`` cannot starve the waits."""
SCHEDULER: ContextVar[WorkflowScheduler | None] = ContextVar("blixard workflow scheduler", default=None)
_IN_LOOP: ContextVar[bool] = ContextVar("blixard between the callbacks of a workflow's loop", default=False)
_as_completed = asyncio.as_completed
_new_event_loop = asyncio.new_event_loop


def install_loop() -> None:
    """Make ``asyncio.run`` use a ``WorkflowLoop`` wherever ``SCHEDULER`` is set. Other code is not affected."""
    for module in (asyncio, asyncio.events):
        vars(module)["new_event_loop"] = functools.partial(_new_loop, _new_event_loop)
    if sys.version_info < (3, 14) and hasattr(asyncio, "get_event_loop_policy"):
        # In these versions, get_event_loop() also creates a loop, and does so through the policy.
        policy = asyncio.get_event_loop_policy()
        vars(policy).setdefault("new_event_loop", functools.partial(_new_loop, policy.new_event_loop))
    vars(asyncio)["as_completed"] = _as_completed_in_order


def _new_loop(default: Callable[[], asyncio.AbstractEventLoop]) -> asyncio.AbstractEventLoop:
    scheduler = SCHEDULER.get()
    if scheduler is None or IN_STEP.get() or threading.current_thread() is not scheduler.attempt.thread:
        return default()
    return WorkflowLoop(scheduler)


@functools.wraps(_as_completed)
def _as_completed_in_order(fs: Any, **options: Any) -> Any:
    # asyncio would start coroutines in the order of their addresses, so their timers would swap places on replay.
    if SCHEDULER.get() is not None and not asyncio.isfuture(fs):
        fs = [asyncio.ensure_future(each) for each in dict.fromkeys(fs)]
        for task in fs:  # The code reads each outcome that it waits for, and the other tasks have lost a race.
            if isinstance(task, _OrderedTask):
                task.dismiss()
    return _as_completed(fs, **options)


def _is_workflow_code(context: Context) -> bool:
    return context.get(SCHEDULER) is not None and not context.get(IN_STEP)


class WorkflowLoop(asyncio.SelectorEventLoop):
    _ready: deque[asyncio.Handle]
    _run_once: Callable[[], None]

    def __init__(self, scheduler: WorkflowScheduler) -> None:
        self._workflow = scheduler
        self._lane = Lane()
        self._skipped = 0.0
        """The seconds that timers have spent in earlier attempts and suspensions."""
        self._blocked_for = 0.0
        """The longest that the current iteration may wait if it runs inside a blocking call, otherwise 0."""
        self._held: list[asyncio.Handle] = []
        self._idle_selector = _IdleSelector(lambda: self._blocked_for or scheduler.advance(self._lane))
        super().__init__(self._idle_selector)
        self._lane.loop, self._lane.has_io, self._lane.run_steps = self, self._has_io, self._run_steps
        self._idle_selector.files.clear()  # The loop's own wakeup socket is not the code's I/O.
        self._in_threads: set[asyncio.Future[Any]] = set()
        self._processes: list[asyncio.SubprocessTransport] = []
        self._task_numbers = itertools.count()
        self.cancelled: dict[_OrderedTask, object] = {}
        """The tasks that were cancelled while the loop was stopped, with their messages."""
        self.unread_errors = scheduler.unread_errors
        scheduler.has_tasks = True

    def _has_io(self) -> bool:
        selector = self._idle_selector
        has_process = any(process.get_returncode() is None for process in self._processes)
        return bool(self._in_threads or selector.files or has_process or selector.spins > MAX_SPINS)

    def run_forever(self) -> None:
        for task in sorted(self.cancelled, key=hash):
            asyncio.Task.cancel(task, self.cancelled.pop(task))
        token = _IN_LOOP.set(True)
        try:
            with self._workflow.activate(self._lane):
                super().run_forever()
        finally:
            _IN_LOOP.reset(token)

    def _run_steps(self, seconds: float) -> None:
        """Run one iteration inside a blocking call. The callbacks of the workflow's own code wait, in their order."""
        task, count = asyncio.current_task(self), len(self._ready)
        for _ in range(count):
            if not (handle := self._ready.popleft()).cancelled():
                (self._held if _is_workflow_code(handle._context) else self._ready).append(handle)  # type: ignore[attr-defined]  # noqa: SLF001 -- public from Python 3.12 on
        self._blocked_for, token = seconds, _IN_LOOP.set(True)
        if task is not None:
            _leave_task(self, task)
        try:
            self._run_once()
        finally:
            if task is not None:
                _enter_task(self, task)
            _IN_LOOP.reset(token)
            self._ready.extendleft(reversed(self._held))
            self._blocked_for, self._held = 0.0, []
            while len(self._ready) < count:  # The interrupted iteration has already counted its callbacks.
                self.call_soon(int).cancel()

    def call_soon(  # type: ignore[override]  # typeshed relates the arguments to the callback
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        if not self._blocked_for or context is None or not _is_workflow_code(context):
            return super().call_soon(callback, *args, context=context)
        self._held.append(asyncio.Handle(callback, args, self, context))
        return self._held[-1]

    def time(self) -> float:
        """Return a time at which every fired timer is due. Steps, and the loop that runs their timers, see no jumps."""
        return super().time() + (0.0 if IN_STEP.get() or _IN_LOOP.get() else self._skipped)

    def _fire(self, when: float, callback: Callable[..., object], *args: Any) -> None:
        if math.isfinite(when):
            self._skipped = max(self._skipped, when - super().time())
        callback(*args)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        if IN_STEP.get() or self.get_task_factory() is not None:
            return super().create_task(coro, **options)
        return _OrderedTask(coro, self, next(self._task_numbers), options)

    def call_at(  # type: ignore[override]  # typeshed relates the arguments to the callback
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        if IN_STEP.get():
            return super().call_at(when, callback, *args, context=context)
        context = copy_context() if context is None else context
        seconds = max(0.0, when - self.time())
        key = self._workflow.number(name_timer())
        # The caller read the clock a moment ago, which must not turn one second into a short timer.
        wait = Wait(key, "waits for a timer", seconds=1.0 if 0.99 < seconds < 1 else seconds)
        wait.wake = lambda: self.call_soon(self._fire, when, callback, *args, context=context)
        self._workflow.add(self._lane, wait)
        timer = _DurableTimer(when, callback, args, self, context)
        timer.on_cancel = lambda: self._lane.remove(wait)
        return timer

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]  # as above
        future = super().run_in_executor(executor, func, *args)
        if not IN_STEP.get():
            self._in_threads.add(future)
            future.add_done_callback(self._in_threads.discard)
            self._workflow.is_concurrent()
        return future

    async def subprocess_exec(self, *args: Any, **options: Any) -> Any:
        return self._track(await super().subprocess_exec(*args, **options))

    async def subprocess_shell(self, *args: Any, **options: Any) -> Any:
        return self._track(await super().subprocess_shell(*args, **options))

    def _track(self, started: tuple[asyncio.SubprocessTransport, object]) -> object:
        if not IN_STEP.get():
            self._processes.append(started[0])
        return started

    async def shutdown_default_executor(self, *args: Any, **options: Any) -> None:
        token = IN_STEP.set(True)  # Its timeout is not one of the workflow's timers.
        try:
            await super().shutdown_default_executor(*args, **options)
        finally:
            IN_STEP.reset(token)


class _IdleSelector(selectors.DefaultSelector):
    """Calls ``on_idle`` when the loop is about to block. It returns how long the loop may block, or None."""

    def __init__(self, on_idle: Callable[[], float | None]) -> None:
        super().__init__()
        self._on_idle = on_idle
        self.spins = 0
        self.files: set[int] = set()
        """The file descriptors that were registered outside steps."""

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        key = super().register(fileobj, events, data)
        if not IN_STEP.get():
            self.files.add(key.fd)
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        key = super().unregister(fileobj)
        self.files.discard(key.fd)
        return key

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.spins = self.spins + 1 if timeout == 0 else 0
        if self.spins % (MAX_SPINS + 1) == 0 and (delay := self._on_idle()) is not None:
            timeout = delay if timeout is None else min(timeout, delay)
        return super().select(timeout)


class _OrderedTask(asyncio.Task[Any]):
    """Hashes by creation order, so that the sets from ``asyncio.wait`` have the same order in every attempt.

    It also keeps its error in ``unread_errors`` until the code reads it, unless the code has stopped waiting for it.
    """

    def __init__(self, coro: Any, loop: WorkflowLoop, number: int, options: dict[str, Any]) -> None:
        self._number = number
        self._owner = loop
        self._key = object()  # The task itself must be freed, or asyncio would not log its error.
        self._is_read = False
        self._has_lost = False
        super().__init__(coro, loop=loop, **options)
        super().add_done_callback(_OrderedTask._record_error)

    def _record_error(self) -> None:
        # ``exception()`` would suppress asyncio's log too.
        if not (self._is_read or self._has_lost) and self._exception is not None:
            self._owner.unread_errors[self._key] = self._exception

    def dismiss(self) -> None:
        """Never report this task's error as unread."""
        self._is_read = True
        self._owner.unread_errors.pop(self._key, None)

    def _mark_read(self) -> None:
        if self.done():
            self.dismiss()

    def add_done_callback(self, fn: Callable[[Any], object], /, **options: Any) -> None:
        self._has_lost = False
        self._record_error()
        super().add_done_callback(fn, **options)

    def remove_done_callback(self, fn: Callable[[Any], object], /) -> int:
        self._has_lost = not self.done()  # ``asyncio.wait`` has returned without it.
        return super().remove_done_callback(fn)

    def result(self) -> Any:
        self._mark_read()
        return super().result()

    def exception(self) -> BaseException | None:
        # With FIRST_EXCEPTION, ``asyncio.wait`` checks for an error, but does not pass it on.
        if sys._getframe(1).f_code.co_qualname != "_wait.<locals>._on_completion":  # noqa: SLF001 -- documented
            self._mark_read()
        return super().exception()

    def __await__(self) -> Generator[Any, None, Any]:
        self._mark_read()  # If the task has yet to end, asyncio calls ``result`` then.
        return super().__await__()

    def __hash__(self) -> int:
        return self._number

    def cancel(self, msg: object = None) -> bool:
        self._mark_read()
        if self._owner.is_running() or self.done():
            return super().cancel(msg)
        self._owner.cancelled[self] = msg  # asyncio.run cancels leftover tasks in an arbitrary order.
        return True


class _DurableTimer(asyncio.TimerHandle):
    on_cancel: Callable[[], None]

    def cancel(self) -> None:
        self.on_cancel()
        super().cancel()
