"""A local peer counts as a program of the host only on positive evidence."""

from __future__ import annotations

import errno
import os
import socket
import struct
import subprocess
import sys

import pytest

from blixard.system import local_peers
from blixard.system.local_peers import PeerKind, identify_unix_peer

CONNECT = "import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])"


@pytest.fixture(autouse=True)
def without_the_shortcut_for_root(monkeypatch):
    monkeypatch.setattr(local_peers, "has_host_uid_map", lambda: False)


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
