"""What a node's data directory says about it."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

import msgspec
import pytest

from blixard.core.cluster.identity import (
    FILE_NAME,
    FORMAT,
    Certificates,
    load_identity,
    save_identity,
    store_settings,
)
from blixard.core.storage.hiqlite.settings import Member, TlsFiles, check_settings
from blixard.errors import ConfigError, Conflict, StoreUnavailable
from blixard.system.filesystem import write_private
from tests.unit.core.cluster.identities import make_identity


def test_a_directory_without_the_file_is_a_single_machine_s(tmp_path: Path) -> None:
    assert load_identity(tmp_path) is None
    assert load_identity(tmp_path / "not there") is None


def test_what_is_saved_is_loaded_and_only_its_owner_can_read_it(tmp_path: Path) -> None:
    identity = make_identity(2, nodes=3, tls=Certificates())
    old_mask = os.umask(0)
    try:
        save_identity(tmp_path / "data", identity)
    finally:
        os.umask(old_mask)
    assert load_identity(tmp_path / "data") == identity
    assert stat.S_IMODE((tmp_path / "data" / FILE_NAME).stat().st_mode) == 0o600
    assert os.listdir(tmp_path / "data") == [FILE_NAME]  # noqa: PTH208 - only the names


def test_a_full_disk_leaves_a_private_file_as_it_was(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Such as the key by which a machine is known again that joins a second time."""
    path = tmp_path / "node.key"
    write_private(path, b"key")

    def refuse(_: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", refuse)
    with pytest.raises(OSError, match="No space"):
        write_private(path, b"another")
    assert path.read_bytes() == b"key"
    assert list(tmp_path.iterdir()) == [path]


def test_a_second_identity_is_refused_and_the_first_stays(tmp_path: Path) -> None:
    first = make_identity()
    save_identity(tmp_path, first)
    with pytest.raises(Conflict, match="belongs to a cluster node"):
        save_identity(tmp_path, make_identity(2, nodes=2))
    assert load_identity(tmp_path) == first
    assert os.listdir(tmp_path) == [FILE_NAME]  # noqa: PTH208 - only the names
    save_identity(tmp_path, make_identity(1, nodes=2), replace=True)
    assert load_identity(tmp_path) == make_identity(1, nodes=2)


def test_a_file_that_others_can_read_is_refused(tmp_path: Path) -> None:
    save_identity(tmp_path, make_identity())
    (tmp_path / FILE_NAME).chmod(0o640)
    with pytest.raises(ConfigError, match="readable by other users") as refused:
        load_identity(tmp_path)
    assert refused.value.hint == f"chmod 600 {tmp_path / FILE_NAME}"


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b'{"format": 1}', b'{"format": 1, "made_by": "1"}', b"\xff"])
def test_a_damaged_file_is_said(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / FILE_NAME
    path.write_bytes(content)
    path.chmod(0o600)
    with pytest.raises(ConfigError, match="corrupt"):
        load_identity(tmp_path)


def test_a_node_that_is_not_among_its_nodes_is_damage(tmp_path: Path) -> None:
    save_identity(tmp_path, make_identity(4, nodes=3))
    with pytest.raises(ConfigError, match="node 4 is missing from"):
        load_identity(tmp_path)


def test_a_file_of_a_newer_blixard_is_refused_by_name(tmp_path: Path) -> None:
    path = tmp_path / FILE_NAME
    path.write_bytes(msgspec.json.encode({"format": FORMAT + 1, "made_by": "9.8", "something": "new"}))
    path.chmod(0o600)
    with pytest.raises(ConfigError, match=r"newer version of Blixard \(9\.8\)"):
        load_identity(tmp_path)


def test_a_directory_in_the_place_of_the_file_cannot_be_read(tmp_path: Path) -> None:
    (tmp_path / FILE_NAME).mkdir()
    with pytest.raises(StoreUnavailable, match="cannot be read"):
        load_identity(tmp_path)
    with pytest.raises(Conflict):
        save_identity(tmp_path, make_identity())


def test_the_secrets_do_not_show_themselves() -> None:
    identity = make_identity()
    for text in (repr(identity), str(identity), repr(identity.secrets), f"{identity.secrets}"):
        assert "secret of a test" not in text


def test_the_store_starts_with_what_the_identity_says(tmp_path: Path) -> None:
    settings = store_settings(make_identity(2, nodes=3, tls=Certificates()), tmp_path)
    check_settings(settings)
    assert settings.data_dir == tmp_path / "store"
    assert settings.members[1] == Member(id=2, raft="127.0.0.1:7020", api="127.0.0.1:7021")
    assert settings.tls == TlsFiles(
        certificate=tmp_path / "tls" / "node.crt",
        key=tmp_path / "tls" / "node.key",
        authority=tmp_path / "tls/authority.crt",
    )
    assert store_settings(make_identity(), tmp_path).tls is None


def test_urls_follow_the_certificates() -> None:
    assert make_identity().url == "http://127.0.0.1:7012"
    assert make_identity(tls=Certificates()).url == "https://127.0.0.1:7012"
