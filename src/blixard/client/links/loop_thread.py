"""The thread of the blocking client's event loop, and how callers wait for it.

gevent turns threads into greenlets, and a loop in a greenlet counts as running in all greenlets of its thread. Under
gevent, the loop therefore gets a native thread, and callers wait in a way that lets other greenlets continue.
eventlet's locks, including those of ``logging``, fail across native threads. Under eventlet, the loop therefore stays
in a greenlet of the program's own thread.
"""

from __future__ import annotations

import asyncio
import importlib
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Protocol, TypeVar

from blixard.system.greenlets import uses_eventlet, uses_gevent

JOIN_POLL_SECONDS = 0.001
R = TypeVar("R")


class LoopThread:
    """Runs ``loop`` in a daemon thread, and closes it once it is stopped."""

    loop: asyncio.AbstractEventLoop
    _id: int | None = None

    def start(self) -> None:
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="blixard client", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        self._id = threading.get_native_id()
        self.loop.run_forever()
        self._close()

    def _close(self) -> None:
        self.loop.close()

    def is_current(self) -> bool:
        return threading.get_native_id() == self._id

    def join(self) -> None:
        self._thread.join()


class _LoopHider:
    """A trace function for greenlet that gives some greenlets their own copy of asyncio's state of the thread.

    Otherwise, ``asyncio.run`` and Django's queries would fail in all other greenlets.
    """

    def __init__(self, previous: Callable[..., object] | None) -> None:
        self._previous = previous
        self.states: dict[object, tuple[asyncio.AbstractEventLoop | None, asyncio.Task[Any] | None, Any]] = {}
        """By greenlet, the running loop, its task and the hooks for asynchronous generators that are not in effect."""

    def __call__(self, event: str, greenlets: tuple[object, object]) -> None:
        for greenlet in greenlets:
            if greenlet in self.states:
                self.swap(greenlet)
        if self._previous is not None:
            self._previous(event, greenlets)

    def swap(self, greenlet: object) -> None:
        """Exchange the thread's state with the stored one, when the greenlet starts or stops running."""
        loop, task, hooks = self.states[greenlet]
        running = asyncio._get_running_loop()  # noqa: SLF001 -- exported for event loops
        current = None if running is None else asyncio.current_task()
        self.states[greenlet] = (running, current, sys.get_asyncgen_hooks())
        if current is not None:  # Since Python 3.14, the current task belongs to the thread instead of the loop.
            asyncio._leave_task(current.get_loop(), current)  # noqa: SLF001 -- exported for event loops
        asyncio._set_running_loop(loop)  # noqa: SLF001 -- exported for event loops
        if task is not None:
            asyncio._enter_task(task.get_loop(), task)  # noqa: SLF001 -- exported for event loops
        sys.set_asyncgen_hooks(*hooks)


class _GreenLoopThread(LoopThread):
    """Hides the loop from the other greenlets of its native thread, which include the threads of its executors."""

    _greenlet: object = None

    def _run(self) -> None:
        greenlet = importlib.import_module("greenlet")
        hider = greenlet.gettrace()
        if not isinstance(hider, _LoopHider):
            hider = _LoopHider(hider)
            greenlet.settrace(hider)
        self._greenlet = greenlet.getcurrent()
        hider.states[self._greenlet] = (None, None, (None, None))
        hider.swap(self._greenlet)  # Another greenlet may be running a loop already.
        try:
            super()._run()
        finally:
            hider.swap(self._greenlet)
            del hider.states[self._greenlet]


class _EventletLoopThread(_GreenLoopThread):
    def is_current(self) -> bool:
        return importlib.import_module("greenlet").getcurrent() is self._greenlet


class _GeventLoopThread(_GreenLoopThread):
    def start(self) -> None:
        get_original = importlib.import_module("gevent.monkey").get_original
        self._has_ended = False
        self._error: Exception | None = None
        # A native lock keeps other greenlets from running. They could block on a lock from before the patches.
        self._created = get_original("_thread", "allocate_lock")()
        self._created.acquire()
        get_original("_thread", "start_new_thread")(self._run_with_hub, ())
        self._created.acquire()
        if self._error is not None:
            raise self._error

    def _run_with_hub(self) -> None:
        try:
            hub = importlib.import_module("gevent").get_hub()
            self.loop = asyncio.new_event_loop()  # Its sockets belong to the hub of the thread that creates them.
        except Exception as error:  # noqa: BLE001 -- raised by ``start``
            self._error = error
            return
        finally:
            self._created.release()
        try:
            self._run()
            hub.destroy()
        finally:
            self._has_ended = True

    def _close(self) -> None:
        # The executor's greenlets cannot be joined once this thread has ended.
        self.loop.run_until_complete(self.loop.shutdown_default_executor())
        super()._close()

    def join(self) -> None:
        while not self._has_ended:
            time.sleep(JOIN_POLL_SECONDS)


def start_loop_thread() -> LoopThread:
    thread: LoopThread
    if uses_gevent():
        thread = _GeventLoopThread()
    elif uses_eventlet():
        thread = _EventletLoopThread()
    else:
        thread = LoopThread()
    thread.start()
    return thread


class Latch(Protocol):
    def acquire(self) -> object: ...
    def release(self) -> None: ...


class _GeventLatch:
    def __init__(self) -> None:
        self._event = importlib.import_module("gevent.event").Event()
        self._loop = importlib.import_module("gevent").get_hub().loop

    def acquire(self) -> None:
        with self._loop.async_() as watcher:
            watcher.start(lambda: None)  # Otherwise, an idle hub would report a deadlock.
            self._event.wait()

    def release(self) -> None:
        self._loop.run_callback_threadsafe(self._event.set)


def make_waitable(future: Future[R]) -> Future[R]:
    """Return a future of the loop's thread, and keep gevent from reporting a wait for it as a deadlock."""
    if uses_gevent():
        latch = _GeventLatch()
        future.add_done_callback(lambda _: latch.release())
        importlib.import_module("gevent").spawn(latch.acquire)
    return future


def make_latch() -> Latch:
    """Return a held lock for another thread to release. Waiting for it blocks only the current greenlet."""
    if uses_gevent():
        return _GeventLatch()
    lock = threading.Lock()
    lock.acquire()
    return lock
