"""Heavy inputs for topics. They are in memory, so their cost is counted in Python's calls."""

import asyncio

from blixard.protocol.topics import TopicKind, TopicQuery


def publish(rig, keys):
    messages = [{"kind": "replies", "topic": "shop", "key": key, "body": rig.text} for key in keys]
    return rig.call("publish_messages", {"messages": messages})


async def many_messages(rig, n, operation):
    await publish(rig, ["key"] * n)
    return rig.call(operation, {"kind": "replies", "topic": "shop", "after": 0})


async def many_readers(rig, n, _):
    """Each reader waits through ten messages for every other reader, and then gets its own."""
    query = TopicQuery(kind=TopicKind.REPLIES, topic="shop", prefix="own", wait=60)
    readers = [asyncio.create_task(rig.plane.topics.read(rig.namespace, query)) for _ in range(n)]
    await asyncio.sleep(0)

    async def deliver():
        await publish(rig, [f"other{i}" for i in range(10 * n)])
        await asyncio.sleep(0)
        await publish(rig, ["own"])
        assert [len(page.messages) for page in await asyncio.gather(*readers)] == [1] * n

    return deliver()
