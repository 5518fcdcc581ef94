"""Replaces the consumer and the pool of a Celery worker, and reports the options that have no effect."""

from __future__ import annotations

import sys
from collections.abc import Iterator

from celery import concurrency
from celery.app.defaults import DEFAULTS
from celery.backends.rpc import RPCBackend
from celery.worker import WorkController

from blixard.celery.broker import get_client, parse_url
from blixard.celery.worker.consumer import Consumer, Pool
from blixard.celery.worker.delivery import has_own_strategy, is_batched
from blixard.celery.worker.handover import IS_TASK_PROCESS, USE_NATIVE_WORKER, find_reference
from blixard.errors import ConfigError

_POOLS = {f"celery.concurrency.{name}": name for name in ("prefork", "solo", "thread")}
_TUNING_FLAGS = ("without_gossip", "without_mingle")
_TUNING_SETTINGS = (
    "broker_connection_max_retries",
    "broker_heartbeat",
    "broker_transport_options",
    "worker_cancel_long_running_tasks_on_connection_loss",
    "worker_disable_prefetch",
    "worker_eta_task_limit",
    "worker_lost_wait",
    "worker_proc_alive_timeout",
)
_HARMLESS_QUEUE_ARGUMENTS = {"x-max-priority", "x-queue-type"}


def adapt_worker(worker: WorkController) -> None:
    """Make a worker that is being initialized take its tasks from Blixard, or exit if it cannot."""
    if not worker.options.get(IS_TASK_PROCESS):
        try:
            _check(worker)
        except Exception as error:  # noqa: BLE001 -- Celery would log a receiver's exception and carry on
            sys.exit("\n".join([f"error: {error}", *getattr(error, "__notes__", ())]))
        for warning in _list_warnings(worker):
            print(f"warning: Blixard ignores {warning}", file=sys.stderr)
        for difference in _list_differences(worker):
            print(f"warning: {difference}; {USE_NATIVE_WORKER}", file=sys.stderr)
        print(f"note: this worker replaces Celery's consumer and pool; {USE_NATIVE_WORKER}", file=sys.stderr)
        if tuning := ", ".join(_list_tuning(worker)):
            print(f"note: these options tune Celery's broker or pool, and have no effect: {tuning}", file=sys.stderr)
    worker.blixard_pool = _get_pool(worker)
    if worker.options.get("autoscale"):
        worker.concurrency = max(worker.options.pop("autoscale"))
    if worker.blixard_pool == "solo":
        worker.concurrency = 1
    worker.statedb = None
    worker.pool_cls = Pool
    worker.consumer_cls = Consumer


def _get_pool(worker: WorkController) -> str:
    module = concurrency.get_implementation(worker.pool_cls).__module__
    if module not in _POOLS:
        raise ConfigError(f"Blixard does not support the pool {module}", hint=USE_NATIVE_WORKER)
    return _POOLS[module]


def _check(worker: WorkController) -> None:
    app = worker.app
    broker = parse_url(app.conf.broker_read_url)
    get_client()
    _get_pool(worker)
    find_reference(app)
    if isinstance(app.backend, RPCBackend):
        hint = "set result_backend to a database or Redis, or remove it"
        raise ConfigError("Blixard does not carry results, as rpc:// requires", hint=hint)
    if app.conf.task_protocol != 2:
        raise ConfigError("Blixard does not support task_protocol = 1", hint="remove the setting")
    for queue in app.amqp.queues.consume_from.values():
        if queue.exchange and queue.exchange.type not in {"direct", "topic"}:
            message = f"Blixard does not support the {queue.exchange.type} exchange {queue.exchange.name}"
            raise ConfigError(message, hint="give each worker its own queue, and send the task to each of them")
    if broker.outbox:
        from blixard.celery.outbox import check_database  # Imported lazily: it needs Django.

        check_database(broker.outbox)


def _list_warnings(worker: WorkController) -> Iterator[str]:
    conf = worker.app.conf
    if worker.task_events or conf.task_send_sent_event:
        yield "task events (-E); use the dashboard or `blixard events` instead of Flower"
    if worker.options.get("autoscale"):
        yield "the minimum of --autoscale, and always runs the maximum; use --concurrency"
    if worker.max_memory_per_child:
        yield "--max-memory-per-child; use --max-tasks-per-child"
    if worker.statedb:
        yield "--statedb; remove it, since the server stores revocations"
    if worker.app.steps["consumer"] or worker.consumer_cls != DEFAULTS["worker_consumer"]:
        yield "consumer bootsteps and worker_consumer; use a worker bootstep or the signal worker_ready"
    if conf.broker_use_ssl:
        yield "broker_use_ssl; use an https:// address in BLIXARD_SERVER"
    if not conf.worker_enable_remote_control:
        yield "worker_enable_remote_control = False; restrict the scopes of tokens instead"
    has_redis_priorities = conf.broker_transport_options.keys() & {"priority_steps", "queue_order_strategy"}
    if has_redis_priorities and parse_url(conf.broker_read_url).priorities != "redis":
        yield "Redis's priority options; to run priority 0 first, add ?priorities=redis to the broker URL"
    for queue in worker.app.amqp.queues.consume_from.values():
        if set(queue.queue_arguments or ()) - _HARMLESS_QUEUE_ARGUMENTS or queue.message_ttl or queue.max_length:
            yield f"the arguments of the queue {queue.name}; use expires, and `blixard retry` for dead letters"


def _list_differences(worker: WorkController) -> Iterator[str]:
    for task in worker.app.tasks.values():
        if is_batched(task):
            yield f"{task.name} has its own Strategy, so its calls will fail"
        elif has_own_strategy(task):
            yield f"{task.name} has its own Strategy, but runs without it"
    if _get_pool(worker) != "prefork":
        yield "tasks run in another process, and do not see what receivers of worker signals keep in memory"


def _list_tuning(worker: WorkController) -> Iterator[str]:
    yield from (f"--{name.replace('_', '-')}" for name in _TUNING_FLAGS if worker.options.get(name))
    if worker.optimization == "fair":
        yield "-O fair"
    if worker.prefetch_multiplier != DEFAULTS["worker_prefetch_multiplier"]:
        yield "--prefetch-multiplier"
    yield from (name for name in _TUNING_SETTINGS if worker.app.conf.get(name) != DEFAULTS.get(name))
