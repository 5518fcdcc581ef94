"""Refuses an application's settings for Redis or RabbitMQ if ignoring them would change more than its speed."""

from __future__ import annotations

from urllib.parse import urlsplit

from celery import Celery
from kombu import Queue

from blixard.celery.broker import SCHEME, Broker
from blixard.config import AppConfig
from blixard.domain.network.address import is_loopback
from blixard.errors import ConfigError
from blixard.protocol.transport.failover import split_urls

_PREFIXES = ("global_keyprefix", "queue_name_prefix")
_QUEUE_REMEDIES = {
    "x-message-ttl": "set expires on the tasks",
    "x-dead-letter-exchange": "use `blixard retry`, since Blixard keeps failed tasks",
    "x-max-length": "check the queue's length before you send",
    "x-max-length-bytes": "check the queue's length before you send",
    "x-single-active-consumer": "run `blixard queue set NAME --concurrency 1`",
}


def check_encryption(use_ssl: object) -> None:
    """Raise ``ConfigError`` if ``broker_use_ssl`` is set, but tasks would cross the network unencrypted."""
    if not use_ssl:
        return
    for url in map(urlsplit, split_urls(AppConfig.load_with_layers({}).settings.server.url or "")):
        if url.scheme == "http" and not is_loopback(url.hostname or ""):
            hint = "use an https:// address in BLIXARD_SERVER, or remove the setting"
            raise ConfigError(f"broker_use_ssl is set, but the connection to {url.hostname} is unencrypted", hint=hint)


def check_settings(app: Celery, broker: Broker) -> None:
    """Raise ``ConfigError`` for a setting that a worker of this application would ignore."""
    check_encryption(app.conf.broker_use_ssl)
    if not str(app.conf.broker_write_url).startswith(SCHEME):  # The settings apply to the broker that it sends to.
        return
    options = app.conf.broker_transport_options or {}
    for name in filter(options.get, _PREFIXES):
        hint = "remove it, and give each application its own name in the URL, as in blixard://shop-staging"
        raise ConfigError(f"Blixard does not support the transport option {name}", hint=hint)
    if broker.priorities is None and (
        options.get("priority_steps") or options.get("queue_order_strategy") == "priority"
    ):
        hint = "add priorities=redis to the URL of all processes, or priorities=rabbitmq to run higher ones first"
        raise ConfigError("the transport options expect priority 0 to run first, as on Redis", hint=hint)
    for queue in app.amqp.queues.values():
        for name in sorted(_list_arguments(queue) & _QUEUE_REMEDIES.keys()):
            hint = f"remove it, and {_QUEUE_REMEDIES[name]}"
            raise ConfigError(f"Blixard does not support {name}, which the queue {queue.name} has", hint=hint)


def _list_arguments(queue: Queue) -> set[str]:
    """Return the names of a queue's arguments, including those that Kombu derives from its attributes."""
    attributes = [
        name for name in ("message_ttl", "max_length", "max_length_bytes") if getattr(queue, name) is not None
    ]
    return {*(queue.queue_arguments or ()), *(f"x-{name.replace('_', '-')}" for name in attributes)}
