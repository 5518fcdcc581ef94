"""Django's task framework: ``django.tasks``, the ``django-tasks`` backport, or both.

Both read the ``TASKS`` setting, and libraries use the backport on Django 6 too. The backend then creates Django's own
classes, but sends the signals of both and raises exceptions that both catch.
"""

from __future__ import annotations

import functools
import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, TypeAlias, TypeGuard  # Tasks have any signature.

from django.core.exceptions import ImproperlyConfigured

from blixard.job.interruptions import claim_for_logging

_PACKAGES = [name for name in ("django.tasks", "django_tasks") if find_spec(name)]
if not _PACKAGES:
    raise ImproperlyConfigured("Before Django 6, blixard.django needs the backport: pip install django-tasks")
if TYPE_CHECKING or "django.tasks" not in _PACKAGES:
    from django_tasks import base
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.utils import normalize_json
else:
    from django.tasks import base
    from django.tasks.backends.base import BaseTaskBackend
    from django.utils.json import normalize_json

__all__ = ["BaseTaskBackend", "base", "normalize_json"]
Task: TypeAlias = "base.Task[..., Any]"
TaskResult: TypeAlias = "base.TaskResult[Any]"


def _combine_exceptions(*names: str) -> type[Exception]:
    modules = [import_module(f"{package}.exceptions") for package in _PACKAGES]
    bases = {getattr(module, name): None for module in modules for name in names if hasattr(module, name)}
    return type(names[0], tuple(bases), {})


InvalidTask = _combine_exceptions("InvalidTask", "InvalidTaskError")
TaskResultDoesNotExist = _combine_exceptions("TaskResultDoesNotExist")
TaskResultMismatch = _combine_exceptions("TaskResultMismatch")


@contextmanager
def raise_for_both(combined: type[Exception]) -> Iterator[None]:
    """Replace an exception of one package with the combined class, which the other package catches too."""
    try:
        yield
    except Exception as error:
        if type(error) in combined.__bases__:
            raise combined(*error.args) from None
        raise


class CombinedTask(base.Task):  # type: ignore[type-arg]  # Django's own class is not generic.
    __slots__ = ()

    def get_result(self, result_id: str) -> TaskResult:
        with raise_for_both(TaskResultMismatch):
            return super().get_result(result_id)

    async def aget_result(self, result_id: str) -> TaskResult:
        with raise_for_both(TaskResultMismatch):
            return await super().aget_result(result_id)


class CombinedContext(base.TaskContext):
    """An instance of both packages' ``TaskContext``. Their slots conflict, so it cannot inherit from both."""

    __slots__ = ()

    @property  # type: ignore[misc]  # It is read-only, as in Django's lazy objects.
    def __class__(self) -> Any:
        return import_module("django_tasks.base").TaskContext


TASK_CLASS = CombinedTask if len(_PACKAGES) > 1 else base.Task
CONTEXT_CLASS = CombinedContext if len(_PACKAGES) > 1 else base.TaskContext


def is_task(value: object) -> TypeGuard[Task]:
    return any(issubclass(type(value), import_module(f"{package}.base").Task) for package in _PACKAGES)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Filter the framework's error records, so that a failure has one and a cancellation has none."""
    error = sys.exception()
    return record.levelno < logging.ERROR or error is None or claim_for_logging(error)


@functools.cache
def _set_up_logging() -> None:
    import_module(f"{_PACKAGES[0]}.signals")  # It defines the receivers that log tasks.
    for package in _PACKAGES:
        logging.getLogger(package).addFilter(_is_worth_logging)


def send_signal(name: str, result: TaskResult) -> None:
    _set_up_logging()
    for package in _PACKAGES:
        if signals := sys.modules.get(f"{package}.signals"):  # Otherwise it has no receivers.
            getattr(signals, name).send(type(result.task.get_backend()), task_result=result)


def set_fields(frozen: object, **fields: object) -> None:
    """Update a task or result, as Django's own backends do."""
    for name, value in fields.items():
        object.__setattr__(frozen, name, value)


def make_result(task: Task, job_id: str, args: Any, kwargs: Any, **fields: object) -> TaskResult:
    """Return a result that is ``READY``, unless ``fields`` say otherwise. Django converts the arguments to JSON."""
    result: TaskResult = base.TaskResult(
        task=task,
        id=job_id,
        status=base.TaskResultStatus.READY,
        args=args,
        kwargs=kwargs,
        backend=task.backend,
        errors=[],
        worker_ids=[],
        **dict.fromkeys(("enqueued_at", "started_at", "last_attempted_at", "finished_at")),
    )
    set_fields(result, **fields)
    return result
