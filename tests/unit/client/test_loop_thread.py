"""The client's event loop in a greenlet, beside the program's own loop."""

import asyncio

import greenlet

from blixard.client.links.loop_thread import _GreenLoopThread


def test_two_loops_switch_inside_their_tasks():
    thread = _GreenLoopThread()
    thread.loop = asyncio.new_event_loop()
    program = greenlet.getcurrent()
    client = greenlet.greenlet(thread._run)

    async def keeps_task(other):
        task = asyncio.current_task()
        other.switch()
        return asyncio.current_task() is task

    call = thread.loop.create_task(keeps_task(program))
    thread.loop.call_soon(thread.loop.stop)
    previous = greenlet.gettrace()
    try:
        assert asyncio.run(keeps_task(client))
        assert asyncio.run(keeps_task(client))
    finally:
        greenlet.settrace(previous)
    assert call.result()
