"""The process of an installed app: imports it, enters its lifespan, and runs jobs until the worker stops it."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import logging
import os
import socket
import sys
import threading
import traceback
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any  # Coroutines use arbitrary values.

import uvloop

from blixard.domain.outcome import AttemptError
from blixard.errors import InvalidRequest
from blixard.execution.backends.executor.calls import format_traceback
from blixard.execution.backends.executor.messages import FAILURE_TAG, encode
from blixard.execution.backends.installed.executor import AppExecutor
from blixard.execution.backends.installed.job import route_output
from blixard.execution.backends.installed.messages import READY_TAG, RUN_SERVICES, STOP
from blixard.execution.backends.packets import send_packet
from blixard.job.step_errors import set_loader
from blixard.sdk.app import App
from blixard.sdk.installed.installation import Service
from blixard.sdk.installed.loading import find_declared, load_app
from blixard.sdk.installed.step_errors import load_plain_error

RESTART_SECONDS = 1.0
JOIN_SECONDS = 0.5
"""How long the lifespan's exit waits for a service, which may be retrying a request to a stopped server."""
logger = logging.getLogger("blixard.app")


class _Services:
    def __init__(self, services: Sequence[Service]) -> None:
        self._services, self._stopped = services, threading.Event()
        self._threads: list[threading.Thread] = []
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        for service in self._services:
            if inspect.iscoroutinefunction(service):
                self._tasks.append(asyncio.create_task(self._await(service), name="service"))
            else:
                self._threads.append(threading.Thread(target=self._call, args=[service], name="service", daemon=True))
                self._threads[-1].start()

    async def stop(self) -> None:
        self._stopped.set()
        for task in self._tasks:
            task.cancel()
        joined = [asyncio.to_thread(thread.join, JOIN_SECONDS) for thread in self._threads]
        await asyncio.gather(*self._tasks, *joined, return_exceptions=True)

    def _call(self, service: Callable[[threading.Event], None]) -> None:
        while not self._stopped.is_set():
            try:
                return service(self._stopped)
            except Exception:
                logger.exception("a background service failed; restarting it")
            self._stopped.wait(RESTART_SECONDS)
        return None

    async def _await(self, service: Callable[[], Coroutine[Any, Any, None]]) -> None:
        while True:
            try:
                return await service()
            except Exception:
                logger.exception("a background service failed; restarting it")
            await asyncio.sleep(RESTART_SECONDS)


class _Program:
    def __init__(self, concurrency: int) -> None:
        self._concurrency, self._is_ready = concurrency, False
        self._channel = socket.socket(fileno=os.dup(0))
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)

    def run(self, reference: str) -> None:
        route_output()  # before the import, since log handlers keep their stream
        try:
            self._run_app(reference)
        except BaseException as error:  # noqa: BLE001 -- reported to the worker
            if self._is_ready:
                traceback.print_exc()
            else:
                send_packet(self._channel, FAILURE_TAG + encode(_describe(error)))
            os._exit(1)  # The app's threads could otherwise keep the process alive.

    def _run_app(self, reference: str) -> None:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            asyncio.set_event_loop(loop := runner.get_loop())  # for clients that bind to a loop on import
            app = load_app(reference)
            if app.installation is None:
                raise InvalidRequest("it is not installed", field="app", hint=f"use App({app.name!r}, installed=True)")
            services, lifespan = _Services(app.installation.services), app.installation.lifespan
            context = contextlib.nullcontext() if lifespan is None else lifespan()
            if isinstance(context, AbstractAsyncContextManager):
                _run_loop(loop.create_task(self._serve(app, services, context)))
                return
            with context:  # outside the loop, where Django allows queries
                _run_loop(loop.create_task(self._serve(app, services, contextlib.nullcontext())))

    async def _serve(self, app: App, services: _Services, lifespan: AbstractAsyncContextManager[object]) -> None:
        async with lifespan:
            stopped = asyncio.Event()
            executor = AppExecutor(self._channel, functools.partial(find_declared, app), self._concurrency)
            executor.start({STOP: stopped.set, RUN_SERVICES: services.start})
            self._is_ready = True
            send_packet(self._channel, READY_TAG + app.name.encode())
            await stopped.wait()
            await services.stop()


def _run_loop(main: asyncio.Task[None]) -> None:
    while not main.done():
        # These stop the loop if any task raises them. They also reach the job that awaits the task, which fails alone.
        with contextlib.suppress(SystemExit, KeyboardInterrupt):
            main.get_loop().run_until_complete(main)
    main.result()


def _describe(error: BaseException) -> AttemptError:
    if isinstance(error, InvalidRequest) and error.field == "app":
        return AttemptError(type="", message=error.message, hint=error.hint)
    return AttemptError(type="", message="", traceback=format_traceback(error))


if __name__ == "__main__":
    _reference, _umask, _concurrency = sys.argv[1:]
    del sys.argv[1:]
    set_loader(load_plain_error)
    os.umask(int(_umask))
    _Program(int(_concurrency)).run(_reference)
