"""How the server reacts to the results of Apple's calls. integration/test_macos.py makes them on the imitation."""

import errno
import os
import socket
import struct
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from blixard.system import local_peers, storage, unix_sockets
from blixard.system.local_peers import PeerKind, identify_unix_peer
from tests.support.processes import ROOT


@pytest.fixture
def darwin(monkeypatch):
    for module in (local_peers, storage, unix_sockets):
        monkeypatch.setattr(module, "sys", SimpleNamespace(platform="darwin"))


def xucred(user, version=0):
    return struct.pack("IIh16I", version, user, 1, *[20] * 16)


@pytest.mark.parametrize(
    ("reply", "kind"),
    [
        pytest.param(xucred(os.geteuid()), PeerKind.HOST, id="own user"),
        pytest.param(xucred(0), PeerKind.HOST, id="root"),
        pytest.param(xucred(os.geteuid() + 1), PeerKind.UNKNOWN, id="other user"),
        pytest.param(xucred(0, version=1), PeerKind.UNKNOWN, id="other layout"),
        pytest.param(bytes(8), PeerKind.UNKNOWN, id="short"),
        pytest.param(OSError(errno.ENOTCONN, "not connected"), PeerKind.UNKNOWN, id="refused"),
    ],
)
def test_peers(darwin, reply, kind):
    assert identify_unix_peer(Mock(getsockopt=Mock(side_effect=[reply]))) is kind


def test_a_failed_lookup_is_not_repeated_another_way():
    connection = Mock(getsockopt=Mock(side_effect=[OSError(errno.ENOPROTOOPT, "no"), xucred(0)]))
    assert identify_unix_peer(connection) is PeerKind.UNKNOWN


@pytest.mark.parametrize(("reply", "fsyncs"), [(0, 0), (OSError(errno.ENOTSUP, "not supported"), 1)])
def test_fsync_is_only_a_fallback(darwin, monkeypatch, reply, fsyncs):
    monkeypatch.setattr(storage, "fcntl", Mock(fcntl=Mock(side_effect=[reply])))
    monkeypatch.setattr(storage, "os", Mock())
    storage.sync_file(7)
    storage.fcntl.fcntl.assert_called_once_with(7, 51)
    assert storage.os.fsync.call_count == fsyncs


def test_a_failed_flush_is_an_error(darwin, monkeypatch, tmp_path):
    monkeypatch.setattr(storage, "fcntl", Mock(fcntl=Mock(side_effect=OSError(errno.EIO, "bad disk"))))
    with (tmp_path / "file").open("w") as file, pytest.raises(OSError, match="bad disk"):
        storage.sync_file(file.fileno())


def test_files_are_copied_without_sendfile(darwin, monkeypatch, tmp_path):
    monkeypatch.delattr(os, "sendfile")
    size = (1 << 20) + 1
    with (tmp_path / "source").open("w+b", buffering=0) as source, (tmp_path / "target").open("wb") as target:
        storage.allocate(source.fileno(), size)
        source.seek(0)
        storage.copy_content(source.fileno(), target.fileno())
    assert (tmp_path / "target").stat().st_size == size


def test_the_store_never_calls_fsync_directly():
    paths = [*ROOT.glob("src/blixard/*.py"), *ROOT.glob("src/blixard/core/**/*.py")]
    assert [path for path in paths if "os.fsync" in path.read_text()] == []


def test_the_link_to_a_long_path_is_removed(darwin, tmp_path):
    path = tmp_path / ("x" * 120) / "socket"
    path.parent.mkdir()
    with socket.socket(socket.AF_UNIX) as listener, unix_sockets.socket_address(path) as address:
        listener.bind(address)
    assert path.is_socket()
    assert not os.path.lexists(address.removesuffix("/link/socket"))
