"""Sends tasks while and after its main thread exits. With the argument ``warm``, it has sent one before."""

import asyncio
import atexit
import sys
import threading

from celery import Celery

app = Celery()
mode = sys.argv[1]


def send(source, size=0):
    app.send_task("block", [f"{mode} {source}", ".", "x" * size])


async def send_in_loop():
    send("coroutine")


def outlive():
    for _ in range(10):
        send("racing")
    threading.main_thread().join()
    send("thread")
    asyncio.run(send_in_loop())


if mode == "warm":
    send("main")
    threading.Thread(target=outlive).start()
atexit.register(send, "handler", 200_000)
