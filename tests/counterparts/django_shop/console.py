"""Evaluates a test's expressions inside the project, one per line."""

import contextlib
import datetime as dt
import io
import json
import sys
import traceback
import unittest
from unittest import mock

from django import db, forms
from django.conf import settings
from django.core import checks, management
from django.test import TestCase, override_settings
from django.test.utils import CaptureQueriesContext
from django.utils.module_loading import import_string
from django_tasks import default_task_backend

from blixard.job.step_errors import dump_error
from blixard.sdk.installed.step_errors import load_plain_error

from . import tasks, urls

PAST = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)


def describe(result):
    result = default_task_backend.get_result(result) if isinstance(result, str) else result
    times = [result.enqueued_at, result.started_at, result.last_attempted_at, result.finished_at]
    return {
        "status": result.status,
        "value": result.return_value if result.status == "SUCCESSFUL" else None,
        "errors": [error.exception_class.__name__ for error in result.errors],
        "call": [result.task.module_path, result.args, result.kwargs, result.task.queue_name, result.task.priority],
        "run_after": result.task.run_after and result.task.run_after.isoformat(),
        "attempts": result.attempts,
        "times": [time and time.tzinfo is not None for time in times],
    }


def enqueue_immediately(expression):
    defers = mock.patch.object(import_string(settings.TASKS["immediate"]["BACKEND"]), "supports_defer", True)
    with defers, override_settings(TASKS={"default": settings.TASKS["immediate"]}):
        result = eval(expression)
    return result.id, describe(result)


def enqueue_in_test_case():
    class Case(TestCase):
        def test(self):
            self.job = tasks.echo.enqueue().id
            assert tasks.echo.get_result(self.job).status == "READY"

    unittest.TestSuite([case := Case("test")]).debug()
    return case.job


def fill_outbox():
    small = mock.patch.multiple("blixard.sdk.installed.outbox", BACKLOG_ROWS=2, ROWS_PER_CHECK=1)
    with small, db.transaction.atomic(), TestCase().assertLogs("blixard.outbox") as logs:
        for _ in range(3):
            tasks.echo.enqueue()
        db.transaction.set_rollback(True)
    return logs.output[0]


def replay_validation_error():
    try:
        forms.EmailField(max_length=2).clean("wrong")
    except forms.ValidationError as error:
        loaded, _ = load_plain_error(dump_error(error))
        return error.messages, loaded.messages


def is_locked_by_atomic():
    with CaptureQueriesContext(db.connection) as queries, db.transaction.atomic():
        return queries[0]["sql"] == "BEGIN IMMEDIATE"


def manage(*arguments):
    management.call_command(*arguments, stdout=(output := io.StringIO()))
    return output.getvalue()


def check(*options):
    backends = {str(n): {"BACKEND": "blixard.django.Backend", "OPTIONS": each} for n, each in enumerate(options)}
    with override_settings(TASKS=backends):
        return "\n".join(map(str, checks.run_checks(tags=["blixard"])))


def serve():
    names = {**vars(urls), **globals()}
    for line in sys.stdin:
        *statements, expression = line.split("; ")
        try:
            with contextlib.redirect_stdout(sys.stderr):
                exec("\n".join(statements), names)
                reply = {"value": eval(expression, names)}
        except Exception as error:
            reply = {"error": f"{traceback.format_exc()}{type(error).__mro__}"}
        db.connections.close_all()
        print(json.dumps(reply, default=str), flush=True)
