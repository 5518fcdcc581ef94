"""A port that another program uses is reported."""

import errno
import socket

import pytest

from blixard.errors import ConfigError
from blixard.server.api.http import listeners


class BesideWildcard(socket.socket):
    """A socket on macOS, while another program listens on all addresses. Only the very same address conflicts."""

    def bind(self, address):
        if not address[0]:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        super().bind((address[0], 0))


def test_macos_reports_a_listener_on_all_addresses(monkeypatch):
    monkeypatch.setattr(listeners, "IS_MACOS", True)
    monkeypatch.setattr(socket, "socket", BesideWildcard)
    with pytest.raises(ConfigError, match="in use"):
        listeners.bind_tcp("127.0.0.1", 3020)
