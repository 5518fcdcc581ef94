"""Runs functions of ``shop.py`` in the current directory on the backend of installed apps."""

import asyncio
import contextlib
import itertools
import json
import os

import msgspec

import blixard
from blixard.domain.lease import AttemptRef
from blixard.domain.payload import FunctionPayload
from blixard.domain.worker import AppOptions
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.backends.installed.backend import AppBackend
from tests.conformance.backends.harness import Recorder
from tests.waiting import PATIENCE, until_async

numbers = itertools.count()


@contextlib.asynccontextmanager
async def started(tmp_path, reference="shop:app", processes=1, concurrency=1, max_jobs=None):
    settings = BackendSettings(scratch=tmp_path, slots=processes * concurrency)
    backend = AppBackend(settings, AppOptions(reference, processes, concurrency, max_jobs), os.environ)
    try:
        await backend.start()
        yield backend
    finally:
        await backend.stop()


def call(name, *args, app="shop", **fields):
    spec = blixard.App(app, installed=True).options.spec(name, FunctionPayload(function=f"shop:{name}"))
    fields.setdefault("arguments", json.dumps([args, {}]).encode())
    return Execution(ref=AttemptRef("default", f"job_{next(numbers)}", 100), spec=spec, **fields)


async def results(backend, executions):
    outcomes = await asyncio.gather(*(backend.execute(each, Recorder()) for each in executions))
    return [each.error or json.loads(bytes(each.result)) for each in outcomes]


async def stop_job(backend, name, reason=None, *, kill=False):
    """Stop a job once it has printed a line, by default with a timeout. Return its outcome and its output's lines."""
    execution = call(name)
    execution = msgspec.structs.replace(execution, spec=msgspec.structs.replace(execution.spec, grace=PATIENCE))
    observer = Recorder()
    running = asyncio.create_task(backend.execute(execution, observer))
    await observer.wait(lambda: "\n" in observer.stdout)
    attempt = backend._attempts[execution.ref]
    if reason is None:
        attempt.timeout = 0
        attempt.runner.check_timeouts()
    else:
        backend.interrupt(execution.ref, reason)
    if kill:
        await until_async(lambda: attempt.timeout_report.stack)
        attempt.runner.kill()
    return await running, observer.stdout.splitlines()
