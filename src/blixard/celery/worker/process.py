"""The installed app of a task process. Stored jobs refer to this module and its two functions by name."""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path

from celery import signals
from celery.concurrency import prefork
from celery.exceptions import SecurityWarning
from celery.worker import WorkController

from blixard.celery.broker import parse_url
from blixard.celery.worker.delivery import TaskRunner
from blixard.celery.worker.handover import DIRECTORY_VARIABLE, load_worker
from blixard.celery.worker.shared import claim_process_index
from blixard.job.interruptions import FAILURE_LOGGER
from blixard.sdk.app import App

_runners: list[TaskRunner] = []


def run_task(message: str) -> str | None:
    return _runners[0].run(message)


def revoke(_: str) -> None:
    """Complete the job of a revocation. Every worker reads it from the server, whether or not it has run."""


def __getattr__(name: str) -> App:
    if name != "app":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _create_app(Path(os.environ.pop(DIRECTORY_VARIABLE)))


def _create_app(directory: Path) -> App:
    # Celery logs to the original stream. The current one also reaches the log of the running job.
    sys.__stderr__ = sys.stderr  # type: ignore[misc,assignment]  # see above
    warnings.simplefilter("ignore", SecurityWarning)  # The main process has shown it.
    claim_process_index(directory)
    worker = load_worker(directory)
    broker = parse_url(worker.app.conf.broker_read_url)
    app = App(broker.app, installed=True, main_thread=worker.blixard_pool != "thread", lifespan=lambda: _live(worker))
    app.job(run_task)
    app.job(revoke)
    _runners.append(TaskRunner(worker, directory))
    if broker.outbox:
        from blixard.celery.outbox import TaskOutbox  # Imported lazily: it needs Django.

        assert app.installation is not None
        app.installation.services.append(TaskOutbox(app, broker.outbox).relay)
    return app


@contextlib.contextmanager
def _live(worker: WorkController) -> Iterator[None]:
    signals.celeryd_after_setup.send(sender=worker.hostname, instance=worker, conf=worker.app.conf)
    prefork.process_initializer(worker.app, worker.hostname)
    logging.getLogger(FAILURE_LOGGER).disabled = True  # Celery logs its own failures.
    yield
    prefork.process_destructor(os.getpid(), 0)
