"""Gives Celery's own worker its sessions, and starts its monitor and its outbox relay."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import sys
import threading
from collections.abc import Callable, Iterable

from celery import Task, bootsteps, concurrency, signals, states
from celery.backends.rpc import RPCBackend
from celery.concurrency import solo, thread
from celery.concurrency.base import BasePool
from celery.concurrency.prefork import TaskPool
from celery.exceptions import InvalidTaskError, Reject, TaskRevokedError
from celery.utils.log import worker_logger
from celery.worker import WorkController, state
from celery.worker.consumer import Consumer, Gossip, Mingle
from celery.worker.request import Request
from kombu import Message
from kombu.transport.virtual import Channel

from blixard.celery import chords, revocations, sending, server_waits
from blixard.celery.broker import get_sender_client, parse_url
from blixard.celery.broker_settings import check_settings
from blixard.celery.control import NATIVE_LABEL
from blixard.celery.messages import Envelope
from blixard.celery.monitor import Monitor
from blixard.celery.native import descendants
from blixard.celery.native.buffers import BufferedMessages
from blixard.celery.native.delivery import (
    INTERRUPTED,
    Delivery,
    Phase,
    make_completed,
    make_failed,
    make_requeued,
)
from blixard.celery.native.errbacks import ErrbackSender
from blixard.celery.native.guard import guard_deferred_calls, guard_message, report_pool_errors
from blixard.celery.native.inbox import Inbox
from blixard.celery.native.pool_process import LogPipe
from blixard.celery.native.registry import WORKERS, is_cold_shutdown
from blixard.celery.native.requests import Observer, protect
from blixard.celery.native.session import CHECK_SECONDS, Session, persist
from blixard.celery.native.topics import Publisher
from blixard.client.async_client import AsyncClient
from blixard.config import AppConfig
from blixard.domain.identifiers.ids import new_id
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.requirements import Isolation, WorkerType, check_may_run_apps
from blixard.domain.rules.placement import WORKER_FEATURE_LABELS
from blixard.domain.worker import APP_LABEL, ROTATION_LABEL, Registration, WorkerOffer
from blixard.errors import BlixardError, ConfigError
from blixard.execution.backends.installed.app_log import find_secrets
from blixard.execution.backends.masking import Masker
from blixard.execution.worker.gateways.http_gateway import HttpGateway
from blixard.protocol.transport.connections import make_ssl_context
from blixard.system.forks import enable_fork_delays
from blixard.system.greenlets import uses_gevent
lazy from blixard.celery.outbox import TaskOutbox, check_database
lazy from blixard.sdk.app import App

ACKNOWLEDGED = make_completed("acknowledged")
CLOSE_SECONDS = 10.0
"""How long a stopping worker tries to send what it can do without: events, and the release of unstarted tasks."""
WARN_SECONDS = 2.0
MAX_SLOTS = 4096
"""The server's maximum. The slots only describe the pool, since Celery's prefetch count limits the claims."""


def attach(controller: WorkController) -> None:
    """Prepare a worker that is being initialized, or exit if it cannot work."""
    try:
        worker = NativeWorker(controller)
    except Exception as error:  # noqa: BLE001 -- Celery would log a receiver's exception and carry on
        sys.exit("\n".join([f"error: {error}", *getattr(error, "__notes__", ())]))
    WORKERS.append(worker)
    for step in (Mingle, Gossip):
        step.compatible_transports.add("blixard")


class NativeWorker:
    def __init__(self, controller: WorkController) -> None:
        app = controller.app
        self.controller = controller
        self.broker = parse_url(app.conf.broker_read_url)
        self.client = get_sender_client()
        self._check()
        self.pid = os.getpid()
        pool = concurrency.get_implementation(controller.pool_cls)
        self.is_prefork = issubclass(pool, TaskPool)
        self.is_green = bool(pool.is_green)
        self.can_stop_tasks = self.is_prefork or pool.terminate_job is not BasePool.terminate_job
        self.masker = Masker(find_secrets(os.environ))
        self.publisher = Publisher(self.client)
        self._errbacks = ErrbackSender(self.client)
        self._log_pipe = LogPipe(self._on_log_record)
        if self.is_prefork:
            enable_fork_delays()
            self._log_pipe.allow_forks()
        self.orphans: dict[str, Delivery] = {}
        """By job ID, the tasks whose leases were lost after they had started."""
        self._deliveries: dict[str, Delivery] = {}
        self._buffered = BufferedMessages()
        self._inbox: Inbox | None = None
        self._pool_inbox = Inbox()
        self._subscriptions: dict[Channel, tuple[str, ...]] = {}
        self._sessions: set[Session] = set()
        self._serving: list[asyncio.Task[None]] = []
        self._services: asyncio.Task[None] | None = None
        self._is_closing = False
        self._monitor = Monitor(self.broker, controller)
        if not self.can_stop_tasks and any(task.acks_late for task in app.tasks.values()):
            print(
                "warning: this pool cannot stop a task, so one with acks_late may overlap with its repetition if the "
                "worker is cut off for longer than its lease; use --pool prefork, or the URL option lease",
                file=sys.stderr,
            )
        app.tasks[chords.UNLOCK_TASK].acks_late = True  # Otherwise a crash would leave its chord unfinished.
        controller.on_stopped = functools.partial(self._close, controller.on_stopped)

    def _check(self) -> None:
        app = self.controller.app
        if isinstance(app.backend, RPCBackend):
            hint = "set result_backend to a database or Redis, or remove it"
            raise ConfigError("Blixard does not carry results, as rpc:// requires", hint=hint)
        if app.conf.task_protocol != 2:
            raise ConfigError("Blixard does not support task_protocol = 1", hint="remove the setting")
        check_settings(app, self.broker)
        check_may_run_apps(Isolation(AppConfig.load_with_layers({}).settings.sandbox.minimum_isolation))
        if self.broker.outbox:
            check_database(self.broker.outbox)

    @property
    def is_stopping(self) -> bool:
        flags = (state.should_stop, state.should_terminate)
        return self._is_closing or any(flag is not None and flag is not False for flag in flags)

    def owns(self, transport: object) -> bool:
        connection = getattr(self.controller.consumer, "connection", None)
        return self.pid == os.getpid() and connection is not None and connection.transport is transport

    def shut_down(self, exit_code: int) -> None:
        if not self.is_stopping:
            state.should_stop = exit_code
            if self._inbox is not None:
                self._inbox.post(state.maybe_shutdown)

    def on_refused(self, error: BlixardError) -> None:
        worker_logger.critical("%s; set BLIXARD_TOKEN, with the scopes worker, submit and read", error)
        self.shut_down(1)

    def call_with_errbacks(self, function: Callable[..., object], /, *args: object, **kwargs: object) -> object:
        """Call a function that handles a failure, so that the tasks which it sends survive an outage."""
        token = sending.ERRBACK_SENDER.set(self._errbacks.send)
        try:
            return function(*args, **kwargs)
        finally:
            sending.ERRBACK_SENDER.reset(token)

    def call_in_pool(self, function: Callable[[], None]) -> None:
        """Call a function that uses the pool, from the client's thread.

        Greenlets can be killed only in their own thread, and Celery's consumer blocks while their pool is full.
        """
        if self.is_green:
            self._pool_inbox.post(function)
        else:
            function()

    def _drain_pool_inbox(self) -> None:
        while self in WORKERS:
            if self._pool_inbox.wait(CLOSE_SECONDS):
                self._pool_inbox.run_next()

    # Sessions

    def consume(self, channel: Channel, queues: tuple[str, ...]) -> None:
        """Claim from these queues. An offer cannot change, so the previous session only finishes its tasks."""
        if queues == self._subscriptions.get(channel, ()):
            return
        self._inbox = channel.connection.inbox
        if self._services is None:
            self._monitor.start()
            self._buffered.extend_pool(self.controller.pool)
            if self.is_prefork:
                descendants.extend_pool(self.controller.pool)
                server_waits.extend_time_limits(self.controller)
            elif self.is_green or isinstance(self.controller.pool, thread.TaskPool):
                report_pool_errors(self.controller.pool)
            if uses_gevent() and isinstance(self.controller.pool, concurrency.get_implementation("gevent")):
                server_waits.extend_gevent_time_limits(self.controller.pool)
            if self.is_green:
                threading.Thread(target=self._drain_pool_inbox, name="blixard pool", daemon=True).start()
            self._services = self.client.start(self._run_services)
        self._subscriptions[channel] = queues
        if queues and not self.is_stopping:
            self._serving = [task for task in self._serving if not task.done()]
            self._serving.append(self.client.start(functools.partial(self._serve, channel, queues)))
        if not queues:
            del self._subscriptions[channel]
            is_exiting = self.is_stopping or self.controller.blueprint.state != bootsteps.RUN
            for delivery in list(self._deliveries.values()):  # Celery drops them when its consumer stops.
                if delivery.is_buffered and is_exiting:  # It may be running, so it waits for the pool to stop.
                    continue
                if delivery.session.channel is channel and delivery.phase in {Phase.WAITING, Phase.STORING}:
                    delivery.release()
        self._wake_sessions()

    def _wake_sessions(self) -> None:
        for session in list(self._sessions):
            session.call_soon(session.wake)

    async def _run_services(self, _: AsyncClient) -> None:
        self._log_pipe.listen()
        try:
            if self.broker.outbox:
                await TaskOutbox(App(self.broker.app, client=self.client), self.broker.outbox).relay()
            await asyncio.Event().wait()
        finally:
            self._log_pipe.close()

    async def _serve(self, channel: Channel, queues: tuple[str, ...], client: AsyncClient) -> None:
        def is_retired() -> bool:
            return self._subscriptions.get(channel) is not queues

        while not self._monitor.has_revocations.is_set() and not is_retired():
            if self._monitor.is_refused:
                self.shut_down(1)
            await asyncio.sleep(CHECK_SECONDS / 10)
        async with contextlib.aclosing(_open_gateway()) as gateway:
            while not is_retired() and not self.is_stopping:
                register = functools.partial(gateway.register, self._make_registration(queues))
                try:
                    registered = await persist(register)
                except BlixardError as error:
                    self.on_refused(error)
                    return
                session = Session(self, channel, client, gateway, registered, is_retired)
                self._sessions.add(session)
                try:
                    await session.run()
                except Exception:  # noqa: BLE001 -- the worker must not stay alive without a session
                    worker_logger.exception("The worker's session has failed")
                    self.shut_down(1)
                finally:
                    self._sessions.discard(session)
                with contextlib.suppress(BlixardError):
                    await gateway.close_session(registered.session)

    def _make_registration(self, queues: tuple[str, ...]) -> Registration:
        labels = WORKER_FEATURE_LABELS | {
            APP_LABEL: self.broker.app,
            NATIVE_LABEL: "yes",
            ROTATION_LABEL: "yes",
        }
        offer = WorkerOffer(
            capabilities={WorkerType.PROCESS: ()},
            queues=(*queues, revocations.QUEUE),
            labels=labels,
            slots=self._count_slots(),
        )
        return Registration(name=self.controller.hostname, offer=offer, pid=self.pid, session=new_id("session"))

    def _count_slots(self) -> int:
        controller = self.controller
        if isinstance(controller.pool, solo.TaskPool):
            return 1
        return min(int(controller.max_concurrency or controller.concurrency), MAX_SLOTS)

    def _close(self, on_stopped: Callable[[], None]) -> None:
        """Report what is left once the pool has stopped. After a warm shutdown, Celery has seen every start."""
        self._is_closing = True
        try:
            on_stopped()
        finally:
            is_warm = not is_cold_shutdown()
            for delivery in list(self._deliveries.values()):
                if delivery.phase is Phase.RUNNING or (delivery.phase is Phase.DISPATCHED and not is_warm):
                    delivery.finish(INTERRUPTED)
                elif delivery.is_buffered and delivery.is_acknowledged():  # The event loop no longer passes that on.
                    delivery.finish(ACKNOWLEDGED)
                else:
                    delivery.release()
            self._subscriptions.clear()
            self._wake_sessions()
            self.client.call(self._finish_reports)
            if self._services is not None:
                for task in (*self._serving, self._services):
                    self.client.stop(task)
                self._monitor.stop()
            with contextlib.suppress(ValueError):
                WORKERS.remove(self)

    async def _finish_reports(self, client: AsyncClient) -> None:
        """Wait until the server has all outcomes, since the next worker would fail or repeat their tasks."""
        if self._serving:
            await asyncio.wait(self._serving, timeout=WARN_SECONDS)
        if unreported := self._list_unreported():
            message = "Waiting for the server to store the outcomes of these jobs (SIGQUIT ends the wait): %s"
            worker_logger.warning(message, ", ".join(unreported))
        while (self._list_unreported() or self._errbacks.list_unsent()) and not is_cold_shutdown():  # noqa: ASYNC110 -- a signal handler sets that
            await asyncio.sleep(CHECK_SECONDS)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_SECONDS):
                await self.publisher.flush(client)
                if self._serving:
                    await asyncio.wait(self._serving)
        if dropped := self._list_unreported() + _list_concluded(self.orphans.values()):
            message = "The server did not store the outcomes of these jobs, so their tasks may fail or run again: %s"
            worker_logger.error(message, ", ".join(dropped))
        if unsent := self._errbacks.list_unsent():
            worker_logger.error("The server did not store these errbacks: %s", ", ".join(unsent))

    def _list_unreported(self) -> list[str]:
        return _list_concluded(delivery for session in self._sessions for delivery in session.list_unreported())

    # Deliveries

    def deliver(self, channel: Channel, delivery: Delivery, envelope: Envelope) -> None:
        """Pass a task from the client's thread to Celery's."""

        def deliver() -> None:
            with guard_message(f"job {delivery.ref.job_id}", delivery.tag):
                delivery.task_id = envelope["headers"]["id"]
                delivery.task_name = envelope["headers"]["task"]
                task = self.controller.app.tasks.get(delivery.task_name)
                delivery.set_buffered(task is not None and task.Strategy != Task.Strategy)
                if envelope["properties"].get("revoked"):
                    state.revoked.add(delivery.task_id)
                if delivery.outcome is None and not channel.deliver(delivery.queue, envelope):
                    delivery.release()

        self._deliveries[delivery.tag] = delivery
        if channel in self._subscriptions and self._inbox is not None:
            self._inbox.post(deliver)
        else:
            delivery.release()

    def forget(self, delivery: Delivery) -> None:
        self._log_pipe.drain()
        self._deliveries.pop(delivery.tag, None)

    def write_log(self, tag: str, data: bytes) -> None:
        """Add a record to a job's log, from any thread or process of the pool."""
        self._log_pipe.write(tag, data)

    def _on_log_record(self, tag: str, data: bytes) -> None:
        if delivery := self._deliveries.get(tag):
            delivery.session.write_log(delivery, data)

    def observe(self, request: Request) -> None:
        inbox = self.controller.consumer.connection.transport.inbox
        if delivery := self._deliveries.get(request.message.delivery_tag):
            Observer(self, inbox, delivery, request)
            if delivery.is_buffered:
                self._buffered.add(delivery)
        protect(self, inbox, request)

    def on_ack(self, tag: str) -> None:
        delivery = self._deliveries.get(tag)
        if delivery is None or delivery.phase is not Phase.WAITING:
            return
        if delivery.is_buffered:
            self._finish_unstarted(tag, ACKNOWLEDGED)
        elif self._inbox is not None:  # A signal may give a reason first.
            self._inbox.post(lambda: self.fail_task(tag, InvalidTaskError("the worker has discarded the message")))

    def on_reject(self, tag: str, *, requeue: bool) -> None:
        error = Reject("the worker has rejected the message")
        self._finish_unstarted(tag, make_requeued(repr(error)) if requeue else make_failed(error))

    def _finish_unstarted(self, tag: str, outcome: Outcome) -> None:
        """Conclude a message that no pool runs, as with a custom ``Strategy``. A signal may give a reason first."""
        delivery = self._deliveries.get(tag)
        if delivery and delivery.phase is Phase.WAITING and self._inbox is not None:
            self._inbox.post(lambda: delivery.finish(outcome))

    def drop(self, tag: str | None, reason: str) -> None:
        self.fail_task(tag, InvalidTaskError(f"the worker cannot handle the job's message: {reason}"))

    def fail_task(self, tag: str | None, error: Exception) -> None:
        """Fail the job and the task of a message that Celery could not handle, and would leave pending."""
        delivery = self._deliveries.get(tag or "")
        if delivery is None or delivery.outcome is not None:
            return
        backend = self.controller.app.backend
        with contextlib.suppress(Exception):  # The ID may be the malformed part, and the job has the error too.
            if delivery.task_id and backend.get_state(delivery.task_id) != states.SUCCESS:
                backend.mark_as_failure(delivery.task_id, error)
        delivery.finish(make_failed(error))

    def fail(self, tag: str | None, error: Exception) -> None:
        if delivery := self._deliveries.get(tag or ""):
            delivery.finish(make_failed(error))


def _list_concluded(deliveries: Iterable[Delivery]) -> list[str]:
    """Return the IDs of the jobs with outcomes. A release does not count, since a lost lease has the same effect."""
    return [each.ref.job_id for each in deliveries if each.outcome and each.outcome.kind is not OutcomeKind.RELEASED]


def _open_gateway() -> HttpGateway:
    config = AppConfig.load_with_layers({})
    config.check_token()
    settings = config.settings
    server = settings.server
    verify = make_ssl_context(server.ca_file) if server.ca_file else True
    return HttpGateway(
        server.url,
        token=server.token,
        token_file=server.token_file,
        verify=verify,
        namespace=server.namespace,
        store_id=settings.storage.id,
    )


@signals.worker_ready.connect
def _on_ready(sender: Consumer, **_: object) -> None:
    if any(worker.controller.consumer is sender for worker in WORKERS):
        guard_deferred_calls(sender)


@signals.task_received.connect
def _on_received(request: Request, **_: object) -> None:
    for worker in WORKERS:
        if worker.owns(request.message.channel.connection):
            worker.observe(request)


@signals.task_revoked.connect
def _on_revoked(request: Request, expired: bool = False, **_: object) -> None:
    for worker in WORKERS:
        tag = (request.properties or {}).get("delivery_tag")
        worker.fail(tag, TaskRevokedError("expired" if expired else "revoked"))


@signals.task_unknown.connect
def _on_unknown(message: Message, exc: Exception, **_: object) -> None:
    for worker in WORKERS:
        worker.fail(message.delivery_tag, exc)


@signals.task_rejected.connect
def _on_invalid(message: Message, exc: Exception | None, **_: object) -> None:
    for worker in WORKERS:
        worker.fail_task(message.delivery_tag, exc or InvalidTaskError("the message is not a task"))
