"""The progress of transfers on a terminal."""

import os
import sys

from blixard.cli.views import status_line
from blixard.protocol.transport import progress
from blixard.protocol.transport.blob_transfer import BlobUploader
from blixard.protocol.transport.file_bodies import read_chunks
from tests.waiting import until_async


async def test_the_line_counts_bytes_fits_and_is_erased(tmp_path, monkeypatch):
    written = []
    monkeypatch.setattr(status_line, "write_error", written.append)
    monkeypatch.setattr(progress, "REDRAW_SECONDS", 0.001)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(os, "get_terminal_size", lambda *_: os.terminal_size((60, 20)))
    monkeypatch.setenv("TERM", "xterm")
    (tmp_path / "a").write_bytes(bytes(2048))
    with status_line.use_status_line(enabled=True):
        async with progress.show_progress("upload", "x" * 99 + "\a", [2048, 2048]) as transfer:
            with transfer.track_file(2048):
                for _ in range(2):  # A retry starts again.
                    assert [chunk async for chunk in read_chunks(tmp_path / "a")]
                written.clear()
                await until_async(lambda: written)
    assert b"x: 0 of 2 files, 2 KiB of 4 KiB" in written[0]
    assert written[0].count(b"x") < 30
    assert b"files" not in written[-1]


async def test_hashing_shows_progress_until_the_upload_starts(tmp_path):
    transfer = progress.TransferProgress()
    seen = []

    async def exists(_):
        return False

    async def put(upload):
        seen.append(transfer.describe())
        assert [chunk async for chunk in upload.content()]
        seen.append(transfer.describe())

    size = (tmp_path / "a").write_bytes(bytes(1 << 20))
    transfer.expect([size])
    with transfer.track_file(size):
        await BlobUploader(exists, put).upload(tmp_path / "a")
    assert seen == ["0 of 1 files, 0 B of 1 MiB (1 MiB read)", "0 of 1 files, 1 MiB of 1 MiB"]
