"""Ports of loopback for servers that are told theirs, or come back to it: no two tests meet, whichever run at once."""

from __future__ import annotations

import contextlib
import secrets
import socket
import sys
from collections.abc import Iterator

HOST = "127.0.0.1"
FIRST_PORT, BLOCKS, BLOCK = 10_000, 430, 30
"""Below the ports that the kernel gives to whoever asks for any, or connects: those may be somebody else's a moment
later. Also below the fixed ports of the archives in tests/compat, which start at 23020.
"""


@contextlib.contextmanager
def hold_ports() -> Iterator[int]:
    """Yield a port that no other test takes and nobody listens at; so are the ``BLOCK - 2`` next ones."""
    with contextlib.ExitStack() as held:
        while True:
            port = FIRST_PORT + BLOCK * secrets.randbelow(BLOCKS)
            try:
                # Whoever has the last one has them all. It comes first: another test's server may be about to come back
                # to its own.
                held.enter_context(socket.socket()).bind((HOST, port + BLOCK - 1))
                for number in range(port, port + BLOCK - 1):
                    with socket.socket() as tried:
                        tried.bind((HOST, number))
            except OSError:
                continue
            break
        yield port


@contextlib.contextmanager
def refusing_port() -> Iterator[int]:
    """Yield a port that refuses every connection: the test has it, and does not listen."""
    if sys.platform == "darwin":  # It drops connections to a port that is only bound.
        with hold_ports() as port:
            yield port
        return
    with socket.socket() as held:
        held.bind((HOST, 0))
        yield held.getsockname()[1]
