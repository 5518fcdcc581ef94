"""The format of a VM's snapshot, which clients can forge."""

import contextlib
import hashlib

import pytest

from blixard.domain.rules.limits import MIB
from blixard.errors import InvalidRequest
from blixard.sandboxes.vm.archive import SnapshotReader, pack_files, pack_signature
from tests.seeds import seeded


def read_files(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.fixture
def packed(tmp_path):
    for name in ("source", "target"):
        (tmp_path / name).mkdir()
    (tmp_path / "source/empty").touch()
    random = seeded()
    with (tmp_path / "source/state.ext4").open("wb") as file:
        for offset in (0, MIB - 5, 5 * MIB + 8192):
            file.seek(offset)
            file.write(random.randbytes(20))
        file.truncate(9 * MIB + 1)
    return b"".join(pack_files(tmp_path / "source"))


@pytest.mark.parametrize("step", [1, 7, MIB])
def test_round_trip(packed, tmp_path, step):
    reader, data = SnapshotReader(tmp_path / "target", 16 * MIB), packed + pack_signature("signed")
    for at in range(0, len(data), step):
        assert reader.signature is None
        reader.feed(data[at : at + step])
    assert read_files(tmp_path / "target") == read_files(tmp_path / "source")
    assert (reader.signature, reader.digest.digest()) == ("signed", hashlib.sha256(packed).digest())


def test_limits(packed, tmp_path):
    with pytest.raises(InvalidRequest, match="too large"):
        SnapshotReader(tmp_path / "target", 2 * MIB).feed(packed)
    with pytest.raises(InvalidRequest, match="invalid"):
        SnapshotReader(tmp_path / "target", 16 * MIB).feed(packed.replace(b"empty", b"../up"))


def test_damage_is_rejected_or_changes_the_digest(packed, tmp_path):
    random = seeded()
    for _ in range(100):
        data, reader = bytearray(packed), SnapshotReader(tmp_path / "target", 16 * MIB)
        data[random.randrange(16, len(data))] ^= 0x80
        with contextlib.suppress(InvalidRequest):
            reader.feed(bytes(data))
            assert reader.digest.digest() != hashlib.sha256(packed).digest()
