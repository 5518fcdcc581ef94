"""Threads of Celery's main process that follow revocations, and report cancelled jobs to the result backend."""

from __future__ import annotations

import datetime as dt
import gc
import itertools
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any  # Stamps are arbitrary JSON.

import msgspec
from celery import states
from celery.backends.base import Backend, DisabledBackend
from celery.exceptions import InvalidTaskError
from celery.utils.collections import LimitedSet
from celery.utils.imports import symbol_by_name
from celery.utils.log import worker_logger
from celery.worker import WorkController, state

from blixard.celery import revocations
from blixard.celery.broker import Broker, find_job, iter_jobs
from blixard.celery.messages import decode_message, read_argument
from blixard.domain.state_machine import JobState
from blixard.errors import Forbidden, Unauthenticated, Unavailable
from blixard.protocol.jobs import JobDetail, JobFilter, JobView
from blixard.protocol.workers import WorkerView
from blixard.system import garbage
from blixard.system.forks import delay_forks

REVOCATION_POLL_SECONDS = 0.25
CANCELLATION_POLL_SECONDS = 0.5
REVOCATION_POLLS_PER_SECOND = 100
WORKER_LISTINGS_PER_SECOND = 2
"""These two limit the requests of all of an application's workers together."""
STOP_SECONDS = 2.0
OVERLAP = dt.timedelta(seconds=5)
"""Each listing starts this long before the previous one, since commits take time."""
MAX_MISSED = 10_000
"""How many earlier cancellations a worker checks when it takes over a queue."""
MISSED_AGE = dt.timedelta(days=1)
"""Celery's default for ``result_expires``. A missing result of an older task may just have expired."""


class _Feed:
    """Yields each job of a growing listing once, or again if handling it has raised an error."""

    def __init__(self, list_since: Callable[[dt.datetime], Iterable[JobView]], since: dt.datetime) -> None:
        self._list_since = list_since
        self._since = since
        self._seen: set[tuple[str, dt.datetime | None]] = set()

    def read(self, server_time: dt.datetime) -> Iterator[JobView]:
        listed = set()
        for job in self._list_since(self._since):
            key = (job.id, job.finished_at if job.state is JobState.CANCELLED else None)
            listed.add(key)
            if key not in self._seen:
                yield job
                self._seen.add(key)
        self._seen = listed
        self._since = server_time - OVERLAP


class Monitor:
    """Copies the stored revocations into the state of Celery's worker, and reports cancelled jobs."""

    def __init__(self, broker: Broker, worker: WorkController) -> None:
        self.has_revocations = threading.Event()
        self.is_refused = False
        self._is_registered = False
        self._broker = broker
        self._worker = worker
        self._stamps = LimitedSet(maxlen=state.REVOKES_MAX)
        self._has_changed = False
        self._unmarked: list[str] = []
        now = dt.datetime.now(dt.UTC)
        oldest = now - dt.timedelta(seconds=state.REVOKE_EXPIRES)
        self._clock_origin = oldest - dt.timedelta(seconds=time.monotonic())
        self._worker_count = 0
        self._next_listing = 0.0
        self._revocations = _Feed(lambda since: revocations.iter_since(broker, since), oldest)
        self._cancellations = _Feed(lambda since: self._iter_cancelled(since) if self._owned else (), now)
        self._owned: dict[str, dt.datetime] = {}
        """The queues whose cancellations this worker reports, and since when."""
        self._stopped = threading.Event()
        polls = {
            self._poll_revocations: self._get_revocation_interval,
            self._poll_cancellations: lambda: CANCELLATION_POLL_SECONDS,
        }
        self._threads = [
            threading.Thread(target=self._repeat, args=poll, name="blixard monitor", daemon=True)
            for poll in polls.items()
        ]
        self._threads.append(threading.Thread(target=self._collect_garbage, name="blixard garbage", daemon=True))

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join(STOP_SECONDS)

    @property
    def _server_time(self) -> dt.datetime:
        """A time that has passed on the server's clock, which may differ from this host's."""
        return self._clock_origin + dt.timedelta(seconds=time.monotonic())

    def _get_revocation_interval(self) -> float:
        return max(REVOCATION_POLL_SECONDS, self._worker_count / REVOCATION_POLLS_PER_SECOND)

    def _repeat(self, poll: Callable[[], None], get_interval: Callable[[], float]) -> None:
        logged = None
        while not self._stopped.is_set():
            try:
                poll()
                logged = None
            except Exception as error:  # noqa: BLE001 -- each result backend has its own errors
                if isinstance(error, Forbidden | Unauthenticated) and not self._is_registered:
                    worker_logger.critical("%s; set BLIXARD_TOKEN, with the scopes worker, submit and read", error)
                    self.is_refused = True
                    return
                if type(error) is not logged:
                    action = "reach the broker" if isinstance(error, Unavailable) else "follow revoked tasks"
                    worker_logger.error("Cannot %s, and will keep trying: %s", action, error)
                logged = type(error)
            if "django.db" in sys.modules:
                with delay_forks():
                    sys.modules["django.db"].connections.close_all()
            self._stopped.wait(get_interval())

    def _collect_garbage(self) -> None:
        """Free the buffers of connections that failed. This process allocates too little for Python to do it soon."""
        while not self._stopped.wait(garbage.INTERVAL_SECONDS):
            if gc.isenabled():  # An app that disables the collector decides for itself when to run it.
                garbage.collect_garbage()

    def _poll_revocations(self) -> None:
        for job in filter(None, (find_job(view.id) for view in self._revocations.read(self._server_time))):
            revocation = revocations.read(job)
            state.revoked.update(revocation.ids)
            self._stamps.update(msgspec.json.encode(item) for item in revocation.stamps.items())
            self._has_changed = True
            if self.has_revocations.is_set():
                self._unmarked += revocation.waiting
        state.revoked.purge()
        if self._has_changed:
            stamps: dict[str, list[Any]] = {}
            for name, values in map(msgspec.json.decode, self._stamps):
                stamps.setdefault(name, []).extend(values)
            state.revoked_stamps.update(stamps)
            self._has_changed = False
        self.has_revocations.set()
        while self._unmarked:
            with delay_forks():
                _mark_revoked(self._worker.app.backend, self._unmarked.pop())

    def _poll_cancellations(self) -> None:
        if time.monotonic() >= self._next_listing:
            self._poll_workers()
        for job in self._cancellations.read(self._server_time):
            if job.queue in self._owned and job.finished_at and job.finished_at >= self._owned[job.queue]:
                self._report(job, may_be_reported=False)

    def _poll_workers(self) -> None:
        workers = sorted(self._broker.list_workers(), key=lambda worker: worker.registered_at, reverse=True)
        if not any(map(self._is_own, workers)):
            self._owned = {}
            return
        self._is_registered = True
        self._clock_origin = max(worker.seen_at for worker in workers) - dt.timedelta(seconds=time.monotonic())
        self._update_owned(workers)
        self._worker_count = len(workers)
        self._next_listing = time.monotonic() + len(workers) / WORKER_LISTINGS_PER_SECOND

    def _update_owned(self, newest_first: list[WorkerView]) -> None:
        """Take over the queues of which this is the oldest worker, so that each cancellation is reported once."""
        now = self._server_time
        owners = {queue: worker for worker in newest_first for queue in worker.offer.queues}
        owned = {queue: self._owned.get(queue, now) for queue, worker in owners.items() if self._is_own(worker)}
        if added := owned.keys() - self._owned.keys():
            for job in itertools.islice(self._iter_cancelled(now - MISSED_AGE), MAX_MISSED):
                if job.queue in added and job.finished_at and job.finished_at < now:
                    self._report(job, may_be_reported=True)
        self._owned = owned

    def _is_own(self, worker: WorkerView) -> bool:
        return worker.name == self._worker.hostname and worker.pid == os.getpid()

    def _iter_cancelled(self, since: dt.datetime) -> Iterator[JobView]:
        return iter_jobs(JobFilter(tag=self._broker.app, states=(JobState.CANCELLED,), ended_since=since))

    def _report(self, view: JobView, *, may_be_reported: bool) -> None:
        job = find_job(view.id)
        if job is None or job.state is not JobState.CANCELLED:
            return
        try:
            message = decode_message(self._worker.app, read_argument(job), job.queue)
        except InvalidTaskError:
            return
        with delay_forks():
            self._announce(job, message, may_be_reported=may_be_reported)

    def _announce(self, job: JobDetail, message: Any, *, may_be_reported: bool) -> None:
        app = self._worker.app
        try:
            task = app.tasks[message.headers["task"]]
            request = symbol_by_name(task.Request)(message, app=app, task=task, hostname=self._worker.hostname)
        except Exception:  # noqa: BLE001 -- the task is unknown, or its message is malformed
            _mark_revoked(app.backend, message.headers["id"])
            return
        stored = _get_state(request.task.backend, request.id) if request.store_errors else None
        if stored in {states.SUCCESS, states.FAILURE} or (may_be_reported and stored in {None, states.REVOKED}):
            return
        was_running = any(each.started_at and each.outcome == "cancelled" for each in job.attempts[-1:])
        details = ("terminated", True, signal.SIGTERM) if was_running else ("revoked", False, None)
        try:
            request._announce_revoked(*details, False)  # noqa: SLF001 -- Celery has no interface for this
        except Exception:  # noqa: BLE001 -- one task's malformed chord must not hold up the others
            worker_logger.exception("Cannot mark task %s as revoked", request.id)


def _get_state(backend: Backend, task_id: str) -> str | None:
    return None if isinstance(backend, DisabledBackend) else str(backend.get_state(task_id))


def _mark_revoked(backend: Backend, task_id: str) -> None:
    if _get_state(backend, task_id) in {states.PENDING, states.RETRY}:
        backend.mark_as_revoked(task_id, "revoked")
