"""What Sentry and Django's task framework learn about the failures of an installed app's jobs."""

import re
from pathlib import Path

import pytest

from blixard.errors import ConfigError
from blixard.execution.backends.contract import StopReason
from tests.counterparts.install import install
from tests.ports import hold_ports
from tests.support import threads_app
from tests.support.app_backend import call, results, started, stop_job

SENTRY = """
import sentry_sdk
from blixard.integrations import use_sentry

def save(event, hint):
    with open("events", "a") as file:
        print(event["tags"]["job.name"] if "tags" in event else "untagged", file=file)

sentry_sdk.init("http://key@127.0.0.1:{port}/1", before_send=save, auto_enabling_integrations=False)
use_sentry(app)
"""
DJANGO = """
import logging, os, django, threads_app
from django.conf import settings

logging.basicConfig(filename="records")
options = {"app": "shop", "main_thread": not os.getenv("THREADS")}
settings.configure(
    INSTALLED_APPS=["blixard.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}},
    TASKS={"default": {"BACKEND": "blixard.django.Backend", "OPTIONS": options}},
)
django.setup()
from blixard.django import app
from django_tasks import task

@task()
def fails(): int("x")

@task()
def listens():
    from django_tasks.signals import task_finished
    task_finished.connect(lambda task_result, **_: print(task_result.status), weak=False)

@task()
def hangs(): threads_app.hangs()

@task()
def returns_late(): threads_app.returns_late()

@task()
async def awaits(): await threads_app.awaits()
"""
SOURCE = Path(threads_app.__file__).read_text()


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "threads_app.py").write_text(SOURCE)
    monkeypatch.chdir(tmp_path)


async def test_sentry(tmp_path):
    with hold_ports() as port:
        (tmp_path / "shop.py").write_text(SOURCE + SENTRY.format(port=port))
        async with started(tmp_path) as backend:
            await results(backend, [call("retries"), call("noisy")])
            for name in ("awaits", "polls", "hangs"):
                await stop_job(backend, name, StopReason.CANCEL)
                await stop_job(backend, name)
    assert (tmp_path / "events").read_text().split() == ["noisy", "awaits", "polls", "hangs"]


@pytest.mark.parametrize(("threads", "slow"), [("", "hangs"), ("1", "returns_late")])
async def test_django(tmp_path, monkeypatch, threads, slow):
    monkeypatch.setenv("THREADS", threads)
    (tmp_path / "shop.py").write_text(DJANGO)
    async with started(tmp_path) as backend:
        await results(backend, [call("fails"), call("listens")])
        _, cancelled = await stop_job(backend, "awaits", StopReason.CANCEL)
        _, timed_out = await stop_job(backend, slow)
    assert cancelled[-1] == timed_out[-1] == "FAILED"
    records = (tmp_path / "records").read_text()
    assert re.findall(r"ERROR:django.tasks:.*path=shop\.(\w+)", records) == ["fails", slow]
    assert "ERROR:blixard.job" not in records


async def test_gevent_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(next(install("web_stack").glob("lib/*/site-packages"))))
    (tmp_path / "shop.py").write_text(f"from gevent import monkey\nmonkey.patch_all()\n{SOURCE}")
    with pytest.raises(ConfigError, match="gevent's patches"):
        async with started(tmp_path):
            pass
