"""Carries commands, replies, events and broadcast tasks over the server's topics."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from celery.utils.log import worker_logger

from blixard.client.async_client import AsyncClient
from blixard.client.blocking import Client
from blixard.errors import BlixardError, InternalError, Unavailable
from blixard.protocol.topics import TopicKind, TopicMessage

POLL_SECONDS = 20.0
RETRY_SECONDS = 0.5
MAX_UNSENT = 10_000
MAX_BATCH = 100
MAX_UNREAD = 1000
"""A reader pauses while its connection has this many messages that nobody has drained."""


async def follow(
    kind: TopicKind,
    topic: str,
    prefix: str,
    after: int,
    on_message: Callable[[TopicMessage], None],
    count_unread: Callable[[], int],
    client: AsyncClient,
) -> None:
    """Pass on the messages of a topic, through any outage. Raises the errors that a retry would not fix."""
    while True:
        try:
            page = await client.topics.read(kind, topic, after, POLL_SECONDS, prefix)
        except Unavailable, InternalError:
            await asyncio.sleep(RETRY_SECONDS)
            continue
        after = page.position
        for message in page.messages:
            on_message(message)
        while count_unread() > MAX_UNREAD:  # noqa: ASYNC110 -- another thread drains them
            await asyncio.sleep(RETRY_SECONDS)


class Publisher:
    """Publishes a worker's replies and events in the background, so that an outage does not block its event loop."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._unsent: deque[TopicMessage] = deque(maxlen=MAX_UNSENT)
        self._lock = asyncio.Lock()
        self._is_due = False

    def add(self, message: TopicMessage) -> None:
        self._unsent.append(message)
        if not self._is_due:
            self._is_due = True
            self._client.begin(self.flush)

    async def flush(self, client: AsyncClient) -> None:
        async with self._lock:
            self._is_due = False
            while self._unsent:
                batch = [self._unsent.popleft()]
                # A reply can be large, so it goes alone.
                size = MAX_BATCH if batch[0].kind is TopicKind.EVENTS else 1
                while self._unsent and len(batch) < size and self._unsent[0].kind is TopicKind.EVENTS:
                    batch.append(self._unsent.popleft())
                try:
                    await client.topics.publish(batch)
                except Unavailable:
                    self._unsent.clear()
                except (BlixardError, UnicodeEncodeError, RecursionError) as error:
                    worker_logger.error("Cannot publish %s: %s", batch[0].kind, error)
