"""The workers of this process, which senders can look up without importing a worker's code."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Protocol

from celery.worker import state
lazy from celery.worker import WorkController
lazy from celery.worker.request import Request
lazy from kombu.transport.virtual import Channel

lazy from blixard.celery.broker import Broker
lazy from blixard.celery.messages import Envelope
lazy from blixard.celery.native.delivery import Delivery
lazy from blixard.celery.native.topics import Publisher
lazy from blixard.client.blocking import Client
lazy from blixard.errors import BlixardError
lazy from blixard.execution.backends.masking import Masker


class Worker(Protocol):
    """What the transport, sessions and requests use of ``NativeWorker``, which imports them."""

    controller: WorkController
    broker: Broker
    client: Client
    pid: int
    is_prefork: bool
    is_green: bool
    can_stop_tasks: bool
    masker: Masker
    publisher: Publisher
    orphans: dict[str, Delivery]

    @property
    def is_stopping(self) -> bool: ...
    def owns(self, transport: object) -> bool: ...
    def shut_down(self, exit_code: int) -> None: ...
    def on_refused(self, error: BlixardError) -> None: ...
    def consume(self, channel: Channel, queues: tuple[str, ...]) -> None: ...
    def deliver(self, channel: Channel, delivery: Delivery, envelope: Envelope) -> None: ...
    def forget(self, delivery: Delivery) -> None: ...
    def write_log(self, tag: str, data: bytes) -> None: ...
    def call_with_errbacks(self, function: Callable[..., object], /, *args: object, **kwargs: object) -> object: ...
    def call_in_pool(self, function: Callable[[], None]) -> None: ...
    def on_ack(self, tag: str) -> None: ...
    def on_reject(self, tag: str, *, requeue: bool) -> None: ...
    def observe(self, request: Request) -> None: ...
    def drop(self, tag: str | None, reason: str) -> None: ...
    def fail_task(self, tag: str | None, error: Exception) -> None: ...
    def fail(self, tag: str | None, error: Exception) -> None: ...


WORKERS: list[Worker] = []
"""A test process can have several. The processes of a pool inherit the list."""


def find_local_worker(broker: Broker) -> Worker | None:
    return next((each for each in WORKERS if each.pid == os.getpid() and each.broker.name == broker.name), None)


def is_cold_shutdown() -> bool:
    return state.should_terminate is not None and state.should_terminate is not False
