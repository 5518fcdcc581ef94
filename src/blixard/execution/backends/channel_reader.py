"""Reads an executor's channel in the worker, joining the packets of consecutive printed lines."""

from __future__ import annotations

from collections.abc import Iterator

from blixard.execution.backends.executor.messages import NUMBER_BYTES, STDERR_TAG, STDOUT_TAG
from blixard.execution.backends.packets import MAX_INLINE_BYTES, PacketReader, close_all

MAX_PACKETS = 1024
"""Maximum packets read at a time, so that one job cannot starve the others.

A channel holds fewer, so everything that was in it when reading began is read.
"""
_HEAD_BYTES = 1 + NUMBER_BYTES
_OUTPUT_TAGS = (STDOUT_TAG, STDERR_TAG)


def read_packets(reader: PacketReader) -> Iterator[bytes]:
    """Yield the packets that have arrived, and an empty one at EOF. Raises ``InvalidPacket``.

    Consecutive output of one call and stream is joined, because handling a packet costs several times as much as
    receiving it. The first such packet is yielded alone: its handler may finish earlier calls, and read the channel
    again, which must not overtake a packet that is held here.
    """
    head = None
    joined = bytearray()
    try:
        for _ in range(MAX_PACKETS):
            received = reader.receive() or reader.receive()  # A reset is reported before the last packets.
            packet, descriptors = (b"", []) if received is None else (bytes(received[0]), received[1])
            if descriptors:
                close_all(descriptors)
            if packet[:_HEAD_BYTES] == head and len(joined) < MAX_INLINE_BYTES:
                joined += packet[_HEAD_BYTES:] if joined else packet
                continue
            if joined:
                yield _take(joined)
            yield packet
            if not packet:
                return
            head = packet[:_HEAD_BYTES] if packet.startswith(_OUTPUT_TAGS) else None
    except BlockingIOError:
        return
    finally:
        if joined:
            yield _take(joined)


def _take(buffer: bytearray) -> bytes:
    data = bytes(buffer)
    buffer.clear()
    return data
