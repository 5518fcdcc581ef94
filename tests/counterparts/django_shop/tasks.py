import asyncio
import os
import signal
import sys
from contextvars import ContextVar
from pathlib import Path

import django
import django_tasks
from asgiref.sync import sync_to_async
from django import db
from django.core.files.base import ContentFile
from django.core.mail import send_mail
from django.db.models.signals import pre_delete
from django.dispatch import receiver
from django.template.loader import render_to_string
from django.utils import timezone, translation

import blixard
from blixard.django import app
from blixard.django.models import OutboxRow

from .models import Order

if django.VERSION >= (6,):
    from django.tasks import task
else:
    from django_tasks import task

request_id = ContextVar("request_id", default=None)
used_connections = []


@app.on_submit
def add_request_id(headers):
    headers["request_id"] = request_id.get()


@receiver(pre_delete, sender=OutboxRow)
def kill_relay(**_):
    """Die on request, after submitting a row and before deleting it."""
    if Path("kill-relay").exists():
        Path("kill-relay").unlink()
        os.kill(os.getpid(), signal.SIGKILL)


@receiver(pre_delete, sender=OutboxRow)
def fail_over(**_):
    """Make the relay's connection read-only on request."""
    if Path("fail-over").exists():
        Path("fail-over").unlink()
        is_sqlite = db.connection.vendor == "sqlite"
        statement = "PRAGMA query_only = 1" if is_sqlite else "SET default_transaction_read_only = on"
        db.connection.cursor().execute(statement)


@task(takes_context=True)
def matches_backport(context):
    return isinstance(context, django_tasks.TaskContext)


@task
def send_receipt(key):
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    text = render_to_string("receipt.txt", {"key": key})
    Order.objects.get(key=key).receipt.save(f"{key}.txt", ContentFile(text))
    send_mail("Receipt", text, "shop@example.com", ["customer@example.com"])
    return dict(blixard.current_job().headers)


@task
def describe_process():
    return translation.get_language(), timezone.get_current_timezone_name(), os.getpid()


@task
def find_order(key):
    return Order.objects.filter(key=key).exists()


@task
async def find_order_async(key):
    return await Order.objects.filter(key=key).aexists()


@task
def use_connection(expires):
    Order.objects.exists()
    was_open = db.connection.connection in used_connections
    used_connections.append(db.connection.connection)
    db.connection.close_at = 0 if expires else None  # as CONN_MAX_AGE does
    return was_open


@task
async def use_connection_async(expires):
    return await sync_to_async(use_connection.func)(expires)


@task
def echo(value=None):
    return value


@task
def divide(a, b):
    return a / b


@task
async def divide_async(a, b):
    return a / b


@task
def return_object():
    return object()


@task(takes_context=True)
def describe_context(context, value):
    result, used = context.task_result, context.task_result.task
    values = [used.priority, used.queue_name, used.run_after and used.run_after.isoformat()]
    return context.attempt, result.status, result.kwargs, values, result.enqueued_at <= result.started_at


@task
def leave(status):
    sys.exit(status)


@task
def create_in_transaction(key, begin, end):
    """Begin a transaction in one of three ways, and then commit it, raise or return."""
    block = db.transaction.atomic()
    start, commit = {
        "raw": (lambda: db.connection.cursor().execute("BEGIN"), lambda: db.connection.cursor().execute("COMMIT")),
        "atomic": (block.__enter__, lambda: block.__exit__(None, None, None)),
        "manual": (lambda: db.transaction.set_autocommit(False), db.transaction.commit),
    }[begin]
    start()
    Order.objects.create(key=key)
    if end == "raise":
        db.connection.cursor().execute("SELECT * FROM missing")
    if end == "commit":
        commit()


@app.job
async def create_from_coroutine(key, begin=None):
    if begin:
        await sync_to_async(create_in_transaction.func)(key, begin, "return")
    else:
        await Order.objects.acreate(key=key)


@app.job(retries=2)
def begin_and_fail():
    db.connection.cursor().execute("BEGIN")
    raise ValueError


@app.job(workflow=True)
def wait_in_transaction():
    with db.transaction.atomic():
        return count_orders.submit("none").result()


@task(takes_context=True)
def fail_once(context):
    return 1 / (context.attempt - 1)


@task
async def hang():
    await asyncio.Event().wait()


@task
def limited():
    blixard.current_job().sleep(0.01)


def undeclared():
    Path("undeclared").touch()


@app.job
def count_orders(key):
    return Order.objects.filter(key=key).count()


@app.job(workflow=True)
def count_twice(key):
    return sum(count_orders.map([key, key]))
