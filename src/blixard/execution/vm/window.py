"""The flow control of ``execution/guest/protocol.py``, for the links to guests and to workers."""

from __future__ import annotations

from collections.abc import Callable

from blixard.execution.guest.protocol import WINDOW, WINDOW_BYTES, Malformed


class Window:
    """Both directions of one channel with an untrusted peer. ``send_update`` sends the body of a ``WINDOW`` frame."""

    def __init__(self, send_update: Callable[[bytes], None]) -> None:
        self.credit = WINDOW_BYTES
        """How many bytes may be sent now."""
        self._send_update = send_update
        self._peer_credit = WINDOW_BYTES
        self._unacknowledged = 0

    def take(self, wanted: int) -> int:
        """Use credit for up to ``wanted`` bytes, and return how many to send."""
        count = min(wanted, self.credit)
        self.credit -= count
        return count

    def update(self, body: bytes) -> None:
        """Handle a ``WINDOW`` frame. Raises ``Malformed``."""
        if len(body) != WINDOW.size:
            raise Malformed("window update has no size")
        self.credit += WINDOW.unpack(body)[0]
        if self.credit > WINDOW_BYTES:
            raise Malformed("window exceeds the initial window size")

    def receive(self, count: int) -> None:
        """Count bytes that have arrived. Raises ``Malformed``."""
        self._peer_credit -= count
        if self._peer_credit < 0:
            raise Malformed("data exceeds the window")

    def acknowledge(self, count: int) -> None:
        """Count bytes that were consumed. They return to the peer in batches."""
        self._unacknowledged += count
        if self._unacknowledged >= WINDOW_BYTES // 2:
            self._peer_credit += self._unacknowledged
            self._send_update(WINDOW.pack(self._unacknowledged))
            self._unacknowledged = 0
