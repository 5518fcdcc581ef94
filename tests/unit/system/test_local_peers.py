"""A local peer counts as a program of the host only on positive evidence."""

from __future__ import annotations

import errno
import fcntl
import os
import socket
import struct
import subprocess
import sys

import pytest

from blixard.system import local_peers
from blixard.system.local_peers import PeerKind, create_relay_socket, identify_unix_peer

CONNECT = "import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])"


@pytest.fixture(autouse=True)
def without_the_shortcut_for_root(monkeypatch):
    monkeypatch.setattr(local_peers, "has_host_uid_map", lambda: False)


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "::1", "::ffff:127.0.0.1"])
def test_a_relay_socket_is_marked_for_servers_of_the_previous_release(host):
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with create_relay_socket((family, socket.SOCK_STREAM, 0, "", (host, 80))) as relay:
        assert fcntl.fcntl(relay, fcntl.F_GETFL) & os.O_APPEND
        assert os.fstat(relay.fileno()).st_uid != 0


def test_a_unix_peer_that_has_exited_is_unknown(tmp_path):
    with socket.create_server(str(tmp_path / "s"), family=socket.AF_UNIX) as listener:
        subprocess.run([sys.executable, "-c", CONNECT, listener.getsockname()], check=True)
        with listener.accept()[0] as accepted:
            assert identify_unix_peer(accepted) is PeerKind.UNKNOWN


@pytest.mark.parametrize(("error", "peer"), [(errno.ENOPROTOOPT, PeerKind.HOST), (errno.ESRCH, PeerKind.UNKNOWN)])
def test_the_pid_alone_counts_only_on_kernels_without_a_pidfd(error, peer):
    class Connection:
        def getsockopt(self, level, option, size):
            if option != socket.SO_PEERCRED:
                raise OSError(error, "")
            return struct.pack("=iII", os.getpid(), os.geteuid(), os.getegid())

    assert identify_unix_peer(Connection()) is peer
