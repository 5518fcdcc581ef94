"""Copies between a sandbox and this machine stay in the directories that they are for."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from blixard.errors import InvalidRequest, SandboxEnded
from blixard.protocol.boxes import ArrangeFilesRequest, FilePart
from blixard.sdk.async_sandbox import AsyncFiles
from blixard.sdk.copying.rules import confine_link, limit_mode


class Boxes:
    """A sandbox whose directory ``out`` has one entry, of any name."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._link = self
        self.parts = []
        self.links = {}
        self.written: dict[str, bytes] = {}

    async def files(self, sandbox: str, path: str, *, after: str | None = None) -> list[Any]:
        del sandbox
        if after:
            return []
        if path == ".":
            return [SimpleNamespace(name="out", kind="directory", data=None, mode=0o755)]
        return [SimpleNamespace(name=self._name, kind="file", data=None, mode=0o644, target=None, is_lossy=False)]

    async def call(self, _route, request=None, *, query=None, **_):
        if isinstance(request, ArrangeFilesRequest):
            self.links |= request.links
            return None
        if request is not None:
            self.parts.append((request.at, request.data, request.last))
            return None
        if query.path == "broken" and query.at:
            raise SandboxEnded("it has ended")
        return FilePart(data=b"hostile"[query.at : query.at + 2], size=7)

    async def write(self, sandbox: str, path: str, data: bytes) -> None:
        del sandbox
        self.written[path] = data

    async def write_all(self, sandbox: str, files: dict[str, bytes]) -> None:
        del sandbox
        self.written |= files


def files(boxes: Boxes) -> AsyncFiles:
    return AsyncFiles(cast("Any", boxes), "box")


@pytest.mark.parametrize("name", ["../mine", "link"])
async def test_a_download_writes_nothing_outside_of_its_directory(tmp_path: Path, name: str) -> None:
    (tmp_path / "mine").write_text("mine")
    (tmp_path / "target").mkdir()
    (tmp_path / "target/link").symlink_to(tmp_path / "mine")
    with pytest.raises(InvalidRequest, match=r"is outside|invalid name"):
        await files(Boxes(name)).download("out", tmp_path / "target")
    assert (tmp_path / "mine").read_text() == "mine"


async def test_an_upload_reads_nothing_outside_of_the_directory_that_it_is_told(tmp_path: Path, caplog) -> None:
    (tmp_path / "mine").write_text("mine")
    (tmp_path / "source").mkdir()
    (tmp_path / "source/a").write_text("a")
    (tmp_path / "source/inner").symlink_to("a")
    (tmp_path / "source/link").symlink_to(tmp_path / "mine")
    boxes = Boxes("")
    await files(boxes).upload(tmp_path / "source", "there")
    assert boxes.written == {"there/a": b"a"}
    assert boxes.links == {"there/inner": "a"}
    assert "leave the directory: 'link'" in caplog.text
    await files(boxes).upload(tmp_path / "source/link", "named")
    assert boxes.parts == [(0, b"mine", True)]
    await files(boxes).upload(tmp_path / "source", "there", inside=tmp_path)
    assert boxes.written["there/link"] == b"mine"


@pytest.mark.parametrize("data", [{"a": 1}, ["a"], Path("notes.txt"), 3])
async def test_only_text_and_bytes_are_written(data: Any) -> None:
    boxes = Boxes("a")
    with pytest.raises(InvalidRequest, match="expected str or bytes"):
        await files(boxes).write("a", data)
    await files(boxes).write("a", "ä")
    await files(boxes).write("b", b"b")
    assert boxes.written == {"a": "ä".encode(), "b": b"b"}


@pytest.mark.parametrize(("data", "parts"), [(b"", [(0, b"", True)]), (b"abcd", [(0, b"ab", False), (2, b"cd", True)])])
async def test_a_file_is_uploaded_in_parts(tmp_path, monkeypatch, data, parts):
    monkeypatch.setattr("blixard.sdk.async_sandbox.CHUNK_BYTES", 2)
    (tmp_path / "a").write_bytes(data)
    boxes = Boxes("")
    await files(boxes).upload(tmp_path / "a", "a")
    assert boxes.parts == parts


async def test_a_file_is_overwritten_in_place_once_it_has_arrived(tmp_path):
    (tmp_path / "a").write_text("old")
    (tmp_path / "same").hardlink_to(tmp_path / "a")
    with pytest.raises(SandboxEnded):
        await files(Boxes("")).download("broken", tmp_path / "a")
    assert (tmp_path / "a").read_text() == "old"
    await files(Boxes("")).download("a", tmp_path / "a")
    assert (tmp_path / "same").read_text() == "hostile"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        *((text, text) for text in ("b", "./b/", "..", "../x/y", "up/x")),
        *(("/work/app/x", "../x"), ("/work/app", ".."), ("d/../b", "b")),
        *((text, None) for text in ("../..", "../../app/x", "/work/apple", "/etc/passwd", "up/..", "up/d/../..")),
    ],
)
def test_only_a_link_that_stays_in_the_copy_leaves_the_sandbox(text, expected):
    assert confine_link("app", "sub/link", text, {"sub/link", "sub/up"}) == expected


@pytest.mark.parametrize(
    ("mode", "existing", "expected"),
    [
        *((0o6775, None, 0o775), (0o644, 0o600, 0o600), (0o600, 0o644, 0o600), (0o755, 0o640, 0o750)),
        *((0o644, 0o755, 0o644), (0o1777, None, 0o1777), (0o1777, 0o777, 0o1777), (0o777, 0o1777, 0o1777)),
    ],
)
def test_a_copy_opens_an_existing_file_to_nobody_new(mode, existing, expected):
    assert limit_mode(mode, existing) == expected
