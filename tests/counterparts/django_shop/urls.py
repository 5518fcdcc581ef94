import os
import signal
from functools import partial
from importlib import import_module
from pathlib import Path

import django
from django.db import transaction
from django.http import HttpResponse
from django.urls import include, path

from . import tasks
from .models import Order


def order(request, task, key, ending):
    tasks.request_id.set(key)
    with transaction.atomic():
        job = getattr(tasks, task).enqueue(key).id
        Order.objects.create(key=key, job=job)
        if ending == "die-before-commit":
            os.kill(os.getpid(), signal.SIGKILL)
        transaction.set_rollback(ending == "rollback")
    if ending == "die-after-commit":
        os.kill(os.getpid(), signal.SIGKILL)
    return HttpResponse(job)


def log_signal(package, name, task_result, **_):
    Order.objects.exists()  # Receivers may use the ORM, even for a coroutine.
    with Path("signals.log").open("a") as log:
        log.write(f"{task_result.id} {package} {name} {task_result.status} {len(task_result.errors)}\n")


for package in ["django_tasks", *["django.tasks"] * (django.VERSION >= (6,))]:
    for name in ("task_enqueued", "task_started", "task_finished"):
        getattr(import_module(f"{package}.signals"), name).connect(partial(log_signal, package, name), weak=False)

urlpatterns = [path("order/<task>/<key>/<ending>", order), path("", include("mysite.urls"))]
