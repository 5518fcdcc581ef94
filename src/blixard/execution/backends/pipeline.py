"""The backend's ends of the two pipes to a reusable executor.

The ticket pipe authorizes calls to start, and the journal pipe carries their results. The kernel holds the content of
both, so it stays accurate even if the process at either end is killed.
"""

from __future__ import annotations

import os
import socket
from collections import deque
from collections.abc import Iterable, Iterator

from blixard.execution.backends.executor.messages import JOIN, LENGTH_BYTES, NUMBER_BYTES, CallResult, decode_result
from blixard.execution.backends.packets import InvalidPacket, send_packet
from blixard.system.descriptors import count_unread, open_nonblocking_pipe

_ALL_BYTES = 64 * 1024
"""More than the capacity of either pipe."""


class Pipeline:
    """Sends tickets and reads results without blocking."""

    def __init__(self) -> None:
        self._tickets, self._new_tickets = open_nonblocking_pipe()
        try:
            self._journal, self._child_journal = open_nonblocking_pipe()
        except OSError:
            os.close(self._tickets)
            os.close(self._new_tickets)
            raise
        self._journaled: deque[CallResult] = deque()

    def join(self, channel: socket.socket, *queue: int) -> None:
        """Send the executor its pipe ends, and its call ``queue`` if that is separate from the channel.

        Call this once, before sending any calls.
        """
        send_packet(channel, JOIN, (self._tickets, self._child_journal, *queue))

    def issue_tickets(self, numbers: Iterable[int]) -> None:
        """Authorize the executor to start these calls, which must already have been sent."""
        os.write(self._new_tickets, b"".join([number.to_bytes(NUMBER_BYTES, "little") for number in numbers]))

    def end(self) -> None:
        """Tell the executor to exit once it has no calls. Raises ``OSError`` if the ticket cannot be written."""
        self.issue_tickets((0,))

    def revoke_tickets(self) -> set[int]:
        """Withdraw the tickets of all unstarted calls and return their call numbers."""
        try:
            data = os.read(self._tickets, _ALL_BYTES)
        except BlockingIOError:
            return set()
        return {int.from_bytes(data[i : i + NUMBER_BYTES], "little") for i in range(0, len(data), NUMBER_BYTES)}

    def count_tickets(self) -> int:
        """Return the number of calls that have not started."""
        return count_unread(self._tickets) // NUMBER_BYTES

    def poll(self) -> int:
        """Read the journal and return the call number of the latest pending result, or 0 if there is none.

        Raises ``InvalidPacket`` or ``msgspec.DecodeError`` if malicious code has written to the journal.
        """
        try:
            data = os.read(self._journal, _ALL_BYTES)
        except BlockingIOError:
            data = b""
        self._journaled.extend(_parse_journal(data))
        return self._journaled[-1].number if self._journaled else 0

    def pop_results_before(self, number: int) -> Iterator[CallResult]:
        """Remove and yield, in order, the results of the calls numbered below ``number``."""
        while self._journaled and self._journaled[0].number < number:
            yield self._journaled.popleft()

    def close(self) -> None:
        for descriptor in (self._tickets, self._new_tickets, self._journal, self._child_journal):
            os.close(descriptor)


def _parse_journal(data: bytes) -> Iterator[CallResult]:
    start = 0
    while start < len(data):
        begin = start + LENGTH_BYTES
        start = begin + int.from_bytes(data[start:begin], "little")
        if start > len(data):
            raise InvalidPacket("truncated result in the journal")
        yield decode_result(data[begin:start])
