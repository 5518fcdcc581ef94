"""Tells the job's own task from its other tasks and threads, whose calls a replay may make in another order."""

from __future__ import annotations

import itertools
import sys
import threading
import weakref
from collections.abc import Coroutine, Hashable
from contextvars import ContextVar, Token
from typing import TYPE_CHECKING, Any, TypeVar  # Tasks return arbitrary values.

import msgspec

if TYPE_CHECKING:
    import asyncio

R = TypeVar("R")
OWN_CALLER: ContextVar[int | None] = ContextVar("blixard thread or task of the job", default=None)
"""The identifier of the thread that runs the job's function, or the ``id`` of the task that awaits it."""


def record_own_caller() -> Token[int | None]:
    """Declare that the current task, or else the current thread, runs the job's function."""
    return OWN_CALLER.set(identify_caller())


def identify_caller() -> int:
    """Return an identifier of the current task, or else of the current thread."""
    task = get_task()
    return threading.get_ident() if task is None else id(task)


async def await_as_own(work: Coroutine[Any, Any, R]) -> R:
    record_own_caller()
    return await work


def is_own_task() -> bool:
    """Return whether the current task is the one in which Blixard awaits the job's function."""
    return (task := get_task()) is not None and OWN_CALLER.get() == id(task)


def is_own_caller() -> bool:
    """Return whether the current call is the job's own, or comes from the task of its own ``asyncio.run``."""
    if (task := get_task()) is not None and not _blocks_its_thread(task):
        return OWN_CALLER.get() == id(task)
    return OWN_CALLER.get() in {threading.get_ident(), id(task)}


def find_lasting_caller() -> object:
    """Return a key for the job's own caller or the current task. Another thread may serve a pool, and gets None."""
    return OWN_CALLER if is_own_caller() else get_task()


def is_only_caller() -> bool:
    """Return whether the job's own task calls, and no other task or thread exists. Daemons belong to libraries."""
    has_other_task = get_task() is not None and len(sys.modules["asyncio"].all_tasks()) > 1
    threads = [thread for thread in threading.enumerate() if not thread.daemon or thread is threading.current_thread()]
    return is_own_caller() and not has_other_task and len(threads) == 1


def get_task() -> asyncio.Task[Any] | None:
    module = sys.modules.get("asyncio")  # Importing it would slow down synchronous jobs.
    is_running = module is not None and module._get_running_loop() is not None  # noqa: SLF001 -- exported
    return module.current_task() if module is not None and is_running else None


def _blocks_its_thread(task: asyncio.Task[Any]) -> bool:
    """Return whether ``run_until_complete`` waits for the task. Nothing public says so, and False is always safe."""
    callbacks = getattr(task, "_callbacks", None) or ()
    return any(getattr(callback, "__name__", "") == "_run_until_complete_cb" for callback, _ in callbacks)


class Call(msgspec.Struct):
    """Who has called a step, and when. Times only give the order of events within the attempt."""

    caller: weakref.ref[Any]
    is_own: bool
    is_thread: bool
    known_since: int
    """When the caller was first seen."""
    code: Hashable
    closure: int
    ended_at: int | None = None

    def races(self, earlier: Call) -> bool:
        """Return whether a replay might make this call first. A thread may serve a pool, so its age says nothing."""
        other = earlier.caller()
        if earlier.ended_at is None:
            return True
        if other is self.caller() or self.is_thread or earlier.is_thread:
            return False
        is_alive = other is not None and not other.done()
        return (is_alive and not earlier.is_own) or (self.known_since < earlier.ended_at and not self.is_own)

    def may_race(self, earlier: Call) -> bool:
        has_other_thread = (self.is_thread or earlier.is_thread) and earlier.caller() is not self.caller()
        return self.races(earlier) or (has_other_thread and not (self.is_own or earlier.is_own))


class Callers:
    """The latest call of each step in one attempt. Not thread-safe."""

    def __init__(self) -> None:
        self._clock = itertools.count()
        self._known: weakref.WeakKeyDictionary[object, int] = weakref.WeakKeyDictionary()
        self._latest: dict[Hashable, Call] = {}
        self._is_told_apart: dict[Hashable, bool] = {}
        """For the code that has run concurrently, whether its calls' names and plain arguments have always differed."""

    def start(self, code: Hashable, closure: int) -> Call:
        task = get_task()
        caller = task or threading.current_thread()
        if caller not in self._known:
            for each in (caller, *(() if task is None else sys.modules["asyncio"].all_tasks())):
                self._known.setdefault(each, next(self._clock))
        return Call(weakref.ref(caller), is_own_caller(), task is None, self._known[caller], code, closure)

    def end(self, call: Call) -> None:
        call.ended_at = next(self._clock)

    def is_confusable(self, call: Call, key: Hashable) -> bool:
        """Record a call under its whole key, and return whether it races one with another closure."""
        earlier, self._latest[key] = self._latest.get(key), call
        return earlier is not None and earlier.closure != call.closure and call.races(earlier)

    def is_tied(self, call: Call, plain_key: Hashable) -> bool:
        """Record a call that has objects, and return whether only they tell it from that of another task or thread."""
        equal, similar = self._latest.get(plain_key), self._latest.get(call.code)
        self._latest[plain_key] = self._latest[call.code] = call
        if equal is not None and call.may_race(equal):
            self._is_told_apart[call.code] = False
            return True
        if similar is not None and call.may_race(similar):
            self._is_told_apart.setdefault(call.code, True)
        return False

    def needs_objects(self, call: Call) -> bool:
        """Return whether a call of another task or thread may yet tie with this one, which is not the job's own."""
        if call.code in self._is_told_apart:
            return not self._is_told_apart[call.code]
        # The job's own task and one more, as under ``asyncio.wait_for``, leave nobody to tie with.
        return get_task() is None or len(sys.modules["asyncio"].all_tasks()) > 2
