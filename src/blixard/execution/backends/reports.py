"""Parse report lines, with which a command or Wasm module sends progress, results and retry delays to its worker."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable

import msgspec

from blixard.domain.job_io.job_call import JobCall
from blixard.domain.job_io.report_line import ToldLine, parse_report_line
from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.rules.limits import MAX_REPORT_LINE_BYTES
from blixard.errors import InvalidRequest
from blixard.system.platforms import IS_MACOS

MAX_COMPLAINTS = 10
"""Maximum number of warnings about invalid lines per attempt. The job continues regardless."""
_READ_BYTES = 4096
_PAUSE_SECONDS = 0.01
"""Delay between reads from a job that writes continuously, so that it does not slow down others."""


class ReportParser:
    """Parses one attempt's report lines.

    ``call`` receives the calls to the worker, and ``warn`` a warning for each invalid line.
    """

    def __init__(self, call: Callable[[JobCall], None], warn: Callable[[str], None]) -> None:
        self._call = call
        self._warn = warn
        self._line = bytearray()
        self._lines = 0
        self._warnings = 0
        self._retry_after: float | None = None
        self._result = msgspec.Raw()

    def feed(self, data: bytes) -> None:
        """Consume a chunk of any length."""
        first, *others = data.split(b"\n")
        self._append(first)
        for part in others:
            self._handle_line()
            self._append(part)

    def finalize_outcome(self, outcome: Outcome) -> Outcome:
        """Return the finished attempt's outcome, with the result or retry delay that it reported."""
        if self._line:
            self._handle_line()
        error = outcome.error
        if outcome.kind is OutcomeKind.COMPLETED and outcome.result is None and bytes(self._result):
            return msgspec.structs.replace(outcome, result=self._result)
        if outcome.kind is OutcomeKind.FAILED and error is not None and self._retry_after is not None:
            error = msgspec.structs.replace(error, retry_after=self._retry_after)
            return msgspec.structs.replace(outcome, error=error)
        return outcome

    def _append(self, part: bytes) -> None:
        self._line += part[: MAX_REPORT_LINE_BYTES + 1 - len(self._line)]

    def _handle_line(self) -> None:
        line, self._line = bytes(self._line), bytearray()
        self._lines += 1
        try:
            if line.strip():
                self._apply(parse_report_line(line))
        except InvalidRequest as error:
            self._reject_line(error.message)

    def _apply(self, report: ToldLine) -> None:
        if report.retry_after is not None:
            self._retry_after = report.retry_after
        if bytes(report.result):
            self._result = report.result
        for call in report.to_calls():
            self._call(call)

    def _reject_line(self, why: str) -> None:
        self._warnings += 1
        if self._warnings > MAX_COMPLAINTS:
            return
        last = "; further invalid lines will be ignored silently" if self._warnings == MAX_COMPLAINTS else ""
        example = '{"progress": 3, "total": 10}'
        self._warn(f"line {self._lines} of the job's reports was ignored: {why} (example: {example}){last}")


class ReportPipe:
    """A FIFO at ``path``, which a command locates through ``REPORT_VARIABLE``. Raises ``OSError``."""

    def __init__(self, path: str, on_data: Callable[[bytes], None]) -> None:
        self._path = path
        self._on_data = on_data
        self._loop = asyncio.get_running_loop()
        os.mkfifo(path)
        os.chmod(path, 0o622)  # noqa: S103 -- a root worker's jobs run as another user
        # Open it for writing too, so that the job's open() never blocks and there is no EOF between writers.
        self._descriptor = os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
        self._pause: asyncio.TimerHandle | None = None
        self._listen()

    def _listen(self) -> None:
        if IS_MACOS:  # libuv refuses to watch a FIFO there.
            self._read()
            self._pause = self._loop.call_later(_PAUSE_SECONDS, self._listen)
        else:
            self._loop.add_reader(self._descriptor, self._on_readable)

    def _on_readable(self) -> None:
        if self._read() == _READ_BYTES:
            self._loop.remove_reader(self._descriptor)
            self._pause = self._loop.call_later(_PAUSE_SECONDS, self._listen)

    def _read(self) -> int:
        """Read one bounded chunk from the pipe and return its size."""
        with contextlib.suppress(BlockingIOError):
            data = os.read(self._descriptor, _READ_BYTES)
            self._on_data(data)
            return len(data)
        return 0

    def close(self) -> None:
        """Drain and delete the pipe. Call this after all of the job's processes have exited."""
        while self._read():
            pass
        if self._pause is not None:
            self._pause.cancel()
        self._loop.remove_reader(self._descriptor)
        os.close(self._descriptor)
        with contextlib.suppress(FileNotFoundError):  # With minimal isolation, the job can delete the file.
            os.unlink(self._path)
