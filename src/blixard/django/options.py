"""Reads the ``OPTIONS`` of Blixard's backends in the ``TASKS`` setting."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast  # Settings are untyped.

import msgspec
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS
from django.utils import timezone
from django.utils.module_loading import import_string

from blixard.django.framework import Task, base
from blixard.errors import InvalidRequest
from blixard.sdk.app import App
from blixard.sdk.options import OptionArguments


def _get_project_name() -> str:
    """Return the project's package. The settings module would be a worse guide, as it varies between processes."""
    return str(getattr(settings, "ROOT_URLCONF", None) or "django").partition(".")[0]


class BackendOptions(msgspec.Struct, frozen=True):
    app: str = msgspec.field(default_factory=_get_project_name)
    database: str = DEFAULT_DB_ALIAS
    strict_replay: bool = True
    tasks: dict[str, dict[str, Any]] = {}
    main_thread: bool | None = None
    defaults: dict[str, Any] = {}
    """All other keys, which are job options."""

    def create_app(self) -> App:
        """Return a new installed app with the default options. Raises ``InvalidRequest``."""
        for name in self.defaults.keys() & {"name", "schedule", "unique_key"}:
            raise InvalidRequest(f"{name} cannot apply to all tasks", field=name)
        app = App(self.app, installed=True, main_thread=self.main_thread, strict_replay=self.strict_replay)
        app.options = app.options.changed(cast("OptionArguments", self.defaults))
        return app

    def for_task(self, task: Task) -> OptionArguments:
        """Return a task's job options. What the task itself sets takes precedence. Raises ``InvalidRequest``."""
        changes = {**self.defaults, "name": task.module_path, "encoding": "json"}
        own = self.tasks.get(task.module_path, {})
        for name, other in (("retry", "retries"), ("retries", "retry")):
            if name in own:  # The two cannot be passed together.
                changes.pop(other, None)
        if not isinstance(own.get("schedule"), str):  # A default time zone is meant for the cron expressions.
            changes["timezone"] = "UTC"
        changes |= own
        if changes["encoding"] != "json":
            raise InvalidRequest("Django's tasks always use JSON", field="encoding", hint="use @app.job instead")
        if task.queue_name != base.DEFAULT_TASK_QUEUE_NAME:
            changes["queue"] = task.queue_name
        if task.priority:
            changes["priority"] = int(task.priority)
        if (moment := task.run_after) is not None:
            aware = moment if timezone.is_aware(moment) else moment.replace(tzinfo=timezone.get_default_timezone())
            changes.update(run_at=aware, delay=None)
        return cast("OptionArguments", changes)


def parse_options(options: Mapping[str, Any]) -> BackendOptions:
    """Raises ``InvalidRequest`` for a value of the wrong type."""
    defaults = dict(options)
    own: dict[str, object] = {
        name: defaults.pop(name)
        for name in ("app", "database", "main_thread", "strict_replay", "tasks")
        if name in defaults
    }
    try:
        return msgspec.convert({**own, "defaults": defaults}, BackendOptions)
    except msgspec.ValidationError as error:
        raise InvalidRequest(str(error), field="OPTIONS") from None


def find_backends() -> dict[str, Mapping[str, Any]]:
    """Return the ``OPTIONS`` of each alias that uses Blixard's backend or a subclass."""
    return {
        alias: params.get("OPTIONS", {})
        for alias, params in getattr(settings, "TASKS", {}).items()
        if getattr(import_string(params["BACKEND"]), "is_blixard", False)
    }


def load_options() -> list[BackendOptions]:
    """Return the options of each backend, or the defaults if there is none. The first one configures the app.

    Raises ``InvalidRequest`` if a later one tries to configure it differently.
    """
    backends = find_backends()
    loaded = [parse_options(options) for options in backends.values()] or [BackendOptions()]
    for alias, options in backends.items():
        for name in ("app", "main_thread", "strict_replay"):
            if name in options and options[name] != getattr(loaded[0], name):
                raise InvalidRequest(
                    f"the backend {alias!r} sets {name} differently from the first one, whose app it shares",
                    field=name,
                    hint="set it only in the first backend; to separate their tasks, use queues",
                )
    return loaded
