"""A process may fork while its relay uses SQLite, as Celery's worker does to replace a process of its pool."""

import subprocess
import sys

from tests.waiting import PATIENCE

PROGRAM = """
import asyncio, os, sqlite3, threading
import django
from django.conf import settings

settings.configure(
    INSTALLED_APPS=["blixard.django"], DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
)
django.setup()
import blixard
from blixard.django.database import Outbox
from blixard.system.forks import enable_fork_delays

enable_fork_delays()
is_locked, is_forking = threading.Event(), threading.Event()
os.register_at_fork(before=is_forking.set)

def query():
    with django.db.transaction.atomic(), django.db.connection.cursor() as cursor:
        cursor.execute("CREATE TABLE relayed (x)")
        is_locked.set()
        is_forking.wait()

outbox = Outbox(blixard.App("shop"), "default")
threading.Thread(target=lambda: asyncio.run(outbox._run(query))).start()
is_locked.wait()
if os.fork() == 0:
    try:
        sqlite3.connect("db").execute("CREATE TABLE results (x)")
        print("stored", flush=True)
    finally:
        os._exit(0)
os.wait()
"""


def test_a_fork_inherits_no_lock_of_the_relay(tmp_path):
    options = {"cwd": tmp_path, "capture_output": True, "text": True, "timeout": PATIENCE}
    done = subprocess.run([sys.executable, "-c", PROGRAM], check=False, **options)
    assert done.stdout == "stored\n", done.stderr
