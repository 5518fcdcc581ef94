"""The broker URL, and the server's records of the application that it names."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from urllib.parse import parse_qsl

import msgspec

from blixard.client.blocking import Client
from blixard.client.opening import make_client_factory
from blixard.config import AppConfig
from blixard.errors import ConfigError, JobNotFound
from blixard.job.interruptions import RUNNING
from blixard.protocol.jobs import JobDetail, JobFilter, JobView
from blixard.protocol.workers import WorkerView

SCHEME = "blixard://"
SENDER_PATIENCE = 2.0
"""Celery's own retry policy multiplies this."""
TASK_PATIENCE = 3600.0
"""A task waits for the server as long as it has its lease, since an error would break its chain or chord."""
_URL = re.compile(rf"{SCHEME}(?P<name>\w[\w.-]{{0,99}})/*(\?(?P<query>[^;]*))?")


class Broker(msgspec.Struct, frozen=True):
    """A parsed broker URL. ``outbox`` is the alias of a Django database."""

    name: str
    priorities: str = "rabbitmq"
    outbox: str | None = None

    @property
    def app(self) -> str:
        """The name of the installed app, which is also the tag of its tasks."""
        return f"celery:{self.name}"

    def list_workers(self) -> list[WorkerView]:
        return [worker for worker in get_client().workers() if worker.offer.app == self.app]


def parse_url(url: str) -> Broker:
    """Parse ``blixard://NAME?OPTIONS``. Raises ``ConfigError``."""
    match = _URL.fullmatch(url)
    if match is None:
        message = "the broker URL must name the application, as in blixard://shop"
        raise ConfigError(message, hint="put the server's address in BLIXARD_SERVER, and its token in BLIXARD_TOKEN")
    options = dict(parse_qsl(match["query"] or "", keep_blank_values=True))
    for name, value in options.items():
        is_valid = value in {"rabbitmq", "redis"} if name == "priorities" else name == "outbox" and value
        if not is_valid:
            hint = "use priorities=rabbitmq, priorities=redis or outbox=DATABASE"
            raise ConfigError(f"the broker URL has the invalid option {name}={value}", hint=hint)
    return Broker(match["name"], **options)


def get_client() -> Client:
    """Return this process's client. Raises ``ConfigError`` if no server is configured."""
    return _create_client(SENDER_PATIENCE if RUNNING.get() is None else TASK_PATIENCE)


@functools.cache
def _create_client(patience: float) -> Client:
    # In embedded mode, a web server would store tasks where no worker finds them.
    if not AppConfig.load_with_layers({}).settings.server.url:
        hint = "start `blixard serve --no-worker`, and set BLIXARD_SERVER to the address that it prints"
        raise ConfigError("the broker is Blixard, but BLIXARD_SERVER is not set", hint=hint)
    return Client(make_client_factory({}, patience))


def iter_jobs(where: JobFilter) -> Iterator[JobView]:
    """Yield all jobs that match a filter, newest first."""
    page = get_client().jobs(where)
    yield from page.jobs
    while page.cursor:
        page = get_client().jobs(where, cursor=page.cursor)
        yield from page.jobs


def find_job(job_id: str) -> JobDetail | None:
    try:
        return get_client().job(job_id)
    except JobNotFound:
        return None
