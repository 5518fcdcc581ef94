"""System checks. They contact neither the database nor the server."""

from __future__ import annotations

from collections.abc import Iterator

from django.conf import settings
from django.core import checks
from django.db import router

from blixard.django.options import BackendOptions, find_backends, load_options, parse_options
from blixard.django.project import import_task
from blixard.errors import InvalidRequest
from blixard.sdk.installed.outbox import check_options


def check_settings(app_configs: object, **_: object) -> list[checks.CheckMessage]:
    del app_configs
    messages: list[checks.CheckMessage] = []
    for alias, options in find_backends().items():
        where = f"TASKS[{alias!r}]['OPTIONS']"
        try:
            messages += _check_backend(parse_options(options), where)
        except InvalidRequest as error:
            messages.append(checks.Error(error.message, error.hint, where, "blixard.E002"))
    try:
        if not messages:
            load_options()
    except InvalidRequest as error:
        messages.append(checks.Error(error.message, error.hint, "TASKS", "blixard.E005"))
    return messages


def _check_backend(backend: BackendOptions, where: str) -> Iterator[checks.CheckMessage]:
    defaults, database = backend.create_app().options, backend.database
    for path in backend.tasks:
        try:
            check_options(defaults.changed(backend.for_task(import_task(path))))
        except InvalidRequest as error:
            yield checks.Error(error.message, error.hint, f"{where}['tasks'][{path!r}]", "blixard.E003")
    if database not in settings.DATABASES or not router.allow_migrate(database, "blixard", model_name="outboxrow"):
        hint = "Name an alias of DATABASES to which your routers allow the app blixard to migrate."
        yield checks.Error(f"The database {database!r} cannot hold the outbox.", hint, where, "blixard.E004")
