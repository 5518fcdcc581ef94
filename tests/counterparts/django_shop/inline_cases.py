"""The project's own tests. ``test_django.py`` runs them with ``manage.py test``."""

import contextlib

from django.conf import settings
from django.db import transaction
from django.test import TestCase, TransactionTestCase, override_settings

import blixard
from blixard.django import app, enqueue
from blixard.testing import submitted

from . import tasks
from .models import Order

sandboxed = blixard.App("uploads")
enqueued = []


@app.job
def create_order(key):
    Order.objects.create(key=key)


@app.job(workflow=True)
def enqueue_in_step():
    blixard.current_job().step("enqueue", lambda: enqueue(create_order.call("step")))


@app.job
def step_in_transaction(writes):
    with transaction.atomic():
        blixard.current_job().step("order", lambda: create_order("outside") if writes else Order.objects.count())


@app.job
def transaction_in_step():
    blixard.current_job().step("order", transaction.atomic(lambda: create_order("inside")))


@app.job(workflow=True)
def enqueue_outside_step():
    ids = [tasks.echo.enqueue().id]
    with contextlib.suppress(KeyError), transaction.atomic():
        enqueue(create_order.call("rolled back"))
        raise KeyError
    with transaction.atomic():
        ids.append(enqueue(create_order.call("once")))
    enqueued.append(ids)
    return ids if blixard.current_job().attempt > 1 else 1 / 0


@app.job(workflow=True)
def enqueue_without_autocommit():
    transaction.set_autocommit(False)
    try:
        tasks.echo.enqueue()
    finally:
        transaction.set_autocommit(True)


@sandboxed.job
def parse():
    return "parsed"


class Cases:
    def test_every_kind_of_submission(self):
        create_order.submit("submit")
        enqueue(create_order.call("enqueue"))
        list(create_order.map(["map"]))
        enqueue_in_step.submit().result()
        assert {order.key for order in Order.objects.all()} == {"submit", "enqueue", "map", "step"}
        assert parse.submit().result() == "parsed"

    def test_task_runs_after_the_commit(self):
        with transaction.atomic():
            with transaction.atomic():
                result = tasks.find_order.enqueue("late")
            Order.objects.create(key="late")
        result.refresh()
        assert result.return_value is True

    def test_uncommitted_step_is_refused(self):
        for workflow in (False, True):
            with self.assertRaisesRegex(blixard.JobFailed, "transaction inside the step"):  # noqa: PT027 -- Django runs it
                step_in_transaction.options(workflow=workflow).submit(writes=True).result()
            Order.objects.all().delete()

    def test_correct_steps_are_accepted(self):
        with self.assertNoLogs("blixard", "WARNING"), transaction.atomic():
            step_in_transaction.submit(writes=False).result()
            transaction_in_step.submit().result()
            enqueue_in_step.submit().result()

    def test_retry_and_context(self):
        result = tasks.fail_once.enqueue()
        result.refresh()
        assert (result.return_value, result.attempts) == (1, 2)

    def test_rollback(self):
        with submitted(app) as jobs:
            with contextlib.suppress(KeyError), transaction.atomic():
                enqueue(create_order.call("rolled back"))
                raise KeyError
            enqueue(create_order.call("kept"))
        assert [tuple(job.args) for job in jobs] == [("kept",)]

    def test_immediate_backend(self):
        with override_settings(TASKS={"default": settings.TASKS["immediate"]}):
            create_order.submit("immediate")
            assert Order.objects.count() == 1


class InTransaction(Cases, TestCase):
    pass


class WithCommits(Cases, TransactionTestCase):
    def test_enqueue_outside_a_step_is_not_repeated(self):
        ids = enqueue_outside_step.options(retries=1).submit().result()
        assert (enqueued, [order.key for order in Order.objects.all()]) == ([ids, ids], ["once"])
        assert enqueue_without_autocommit.submit().detail().error.type == "UnsafeRun"
