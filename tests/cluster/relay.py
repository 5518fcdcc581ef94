"""A TCP proxy in front of a node, which slows connections down, or acknowledges their data and drops it."""

import asyncio
import contextlib
import math


class Relay:
    def __init__(self, bytes_per_second=math.inf):
        self.bytes_per_second = bytes_per_second
        self.mute_after = math.inf
        """The number of bytes after which a connection drops its data."""
        self.dropped_bytes = 0
        self.connections = 0
        self._muted_connections = 0
        self._tasks = []

    def mute(self):
        """Drop all further data of the open connections. New connections work."""
        self._muted_connections = self.connections

    @contextlib.asynccontextmanager
    async def serving(self, host, target, port):
        def accept(reader, writer):
            self._tasks.append(asyncio.create_task(self._forward(reader, writer, target, port)))

        try:
            with contextlib.closing(await asyncio.start_server(accept, host, port)):
                yield
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _forward(self, reader, writer, target, port):
        self.connections += 1
        number = self.connections
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            target_reader, target_writer = await asyncio.open_connection(target, port)
            await asyncio.gather(self._copy(number, reader, target_writer), self._copy(number, target_reader, writer))

    async def _copy(self, number, reader, writer):
        received = 0
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                received += len(data)
                if number <= self._muted_connections or received > self.mute_after:
                    self.dropped_bytes += len(data)
                else:
                    writer.write(data)
                    await asyncio.sleep(len(data) / self.bytes_per_second)  # sleep: the bandwidth
