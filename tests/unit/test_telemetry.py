"""Logs that cannot be written, and repeated messages."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from blixard.telemetry import REPEAT_SECONDS, LogStream, LogThrottle


def test_throttle_admits_each_cause_once_per_period() -> None:
    now = 0.0
    throttle = LogThrottle(lambda: now)
    assert list(filter(throttle.admit, "aabab")) == ["a", "b"]
    now += REPEAT_SECONDS
    assert list(filter(throttle.admit, "aa")) == ["a"]
    assert list(throttle._quiet_until) == ["a"]


def test_lines_are_written_together_and_never_split(monkeypatch: pytest.MonkeyPatch) -> None:
    line = b"x" * 99 + b"\n"
    writes: list[bytes] = []

    def write(_: int, data: bytes) -> int:
        writes.append(data)
        return len(data)

    reader, writer = os.pipe()
    with os.fdopen(reader, "rb"), os.fdopen(writer, "wb"), monkeypatch.context() as patch:
        patch.setattr(os, "write", write)
        LogStream(writer, str).write(line.decode() * 100)
    assert writes == [line * 40, line * 40, line * 20]


@pytest.mark.parametrize("lines", [1, 10])
def test_messages_that_nobody_reads_are_left_out_and_counted(monkeypatch: pytest.MonkeyPatch, lines: int) -> None:
    reader, writer = os.pipe()
    log = LogStream(writer, lambda missing: f"{missing} missing")
    with os.fdopen(reader, "rb", buffering=0) as read, os.fdopen(writer, "wb", buffering=0):
        for _ in range(1_000 // lines):
            log.write(("x" * 999 + "\n") * lines)
            if log._missing:  # only the first dropped message waits: another wait would block this test
                monkeypatch.setattr("blixard.telemetry.WRITE_TIMEOUT_SECONDS", 3600)
        kept = read.read(1_000_000)
        log.write("again\n")
        said = read.read(1_000_000).decode().split("\n")
    missing = int(said[1].removesuffix(" missing"))
    assert missing == 1_000 - kept.count(b"\n") > 0
    assert said[2:] == ["again", ""]


def test_messages_for_a_full_disk_raise_nothing() -> None:
    with Path("/dev/full").open("wb", buffering=0) as full:
        assert LogStream(full.fileno(), str).write("lost\n")
