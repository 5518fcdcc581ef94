"""Keeps the tasks that the worker itself sends after a failure, until an outage of the server is over."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections import deque

import msgspec
from celery.utils.log import worker_logger

from blixard.celery import sending
from blixard.celery.messages import make_spare_id
from blixard.celery.native.session import persist
from blixard.client.async_client import AsyncClient
from blixard.client.blocking import Client
from blixard.domain.job import NewJob
from blixard.domain.spec import JobSpec
from blixard.errors import BlixardError, IdTaken, Unavailable

MAX_UNSENT = 10_000


class ErrbackSender:
    """Retries on the client's thread. Waiting on Celery's would suspend the time limits of all tasks."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._unsent: deque[tuple[JobSpec, NewJob]] = deque()
        self._lock = asyncio.Lock()

    def list_unsent(self) -> list[str]:
        return [str(job.id) for _, job in self._unsent.copy()]

    def send(self, spec: JobSpec, job: NewJob) -> None:
        if not self._unsent:
            with contextlib.suppress(Unavailable):
                sending.send(spec, job)
                return
        if len(self._unsent) >= MAX_UNSENT:
            raise Unavailable(f"{MAX_UNSENT} errbacks are already waiting for the server")
        self._unsent.append((spec, job))
        self._client.begin(self._send_oldest)
        worker_logger.warning("Errback %s will be sent when the server is available", job.id)

    async def _send_oldest(self, client: AsyncClient) -> None:
        async with self._lock:
            spec, job = self._unsent[0]
            try:
                await persist(functools.partial(_store, spec, job, client))
            except BlixardError as error:
                worker_logger.error("Cannot send errback %s: %s", job.id, error)
            finally:
                self._unsent.popleft()


async def _store(spec: JobSpec, job: NewJob, client: AsyncClient) -> None:
    try:
        await sending.store(spec, job, client)
    except IdTaken:
        await sending.store(spec, msgspec.structs.replace(job, id=make_spare_id(job)), client)
