"""Uses the client under gevent. Run it with ``python -m gevent.monkey``."""

import asyncio
import os
import subprocess
from pathlib import Path

import gevent
import psutil
from uploaded import app, count, double, receive

import blixard
from blixard.client.lock_files import _export


def check_descriptors():
    reader, writer = os.pipe2(os.O_NONBLOCK)  # Both are inheritable.
    assert double.submit(1).result() == 2
    os.closerange(writer, writer + 1)  # gevent defers ``os.close``.
    assert os.read(reader, 1) == b""


def check_waiting():
    job = receive.submit()
    waiting = gevent.spawn(job.result)
    with gevent.Timeout(0.1, False):
        job.result()
    asyncio.run(app.client.call_async(lambda client: client.health()))
    job.signal("go", 7)
    assert waiting.get() == 7


def check_many_greenlets():
    greenlets = [gevent.spawn(lambda number: double.submit(number).result(), number) for number in range(100)]
    assert [each.get() for each in greenlets] == list(range(0, 200, 2))


def check_maps_and_streams():
    assert list(double.map([1, 2])) == [2, 4]
    assert list(count.submit().stream()) == [0, 1, 2]
    assert list(app.client.stream_events(after=0, follow=False))
    assert app.client.begin(lambda client: client.health()).result()


def check_executor():
    with blixard.Executor(isolation="minimal") as executor:
        assert list(executor.map(double, range(50))) == list(range(0, 100, 2))


def check_sandbox():
    with app.sandbox() as sandbox:
        sandbox.files.write("note", "hello")
        assert sandbox.commands.run("cat note").stdout == "hello"


def check_lock_export():
    async def export(client):
        return _export(Path.cwd() / "uv.lock")

    assert app.client.call(export) is None


def check_further_clients():
    counts = []
    for _ in range(8):
        with blixard.Client() as client:
            client.health()
        counts.append(psutil.Process().num_fds() + psutil.Process().num_threads())
    assert counts[-1] < counts[1] + 6, counts


if __name__ == "__main__":
    subprocess.run(["true"], check=True)  # From now on, gevent reaps all children.
    for name, check in list(globals().items()):
        if name.startswith("check_"):
            print(name, flush=True)
            check()
