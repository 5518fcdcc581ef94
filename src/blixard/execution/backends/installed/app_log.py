"""Copies the output and failures of an app to the worker's log, in whole lines and without known secrets."""

from __future__ import annotations

import asyncio
import contextlib
import io
import itertools
import logging
import re
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from urllib.parse import unquote, unquote_plus

from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.rules.limits import KIB, MIB
from blixard.domain.spec import JobSpec
from blixard.errors import ConfigError
from blixard.execution.backends.masking import Masker
from blixard.protocol.transport.token_file import read_token_file
from blixard.telemetry import Logger

MAX_LINE_BYTES = 64 * KIB
MAX_HELD_BYTES = 2 * MAX_LINE_BYTES
"""Lines are masked before they are cut, so that no part of a secret remains."""
MAX_BACKLOG_BYTES = 16 * MIB
ENTRY_BYTES = 512
"""Approximate memory of an entry in the backlog, apart from its text."""
SLICE_SECONDS = 0.005
"""Time for which logging may occupy the event loop, which also renews the leases."""
LINES_PER_RECORD = 32
"""A log record costs several times as much as rendering a line, so lines that arrive together share one."""
FLUSH_SECONDS = 2.0
MAX_TOKENS = 8
_SECRET_NAME = re.compile(r"(TOKEN|SECRET|PASSWORD|PASSWD|API_?KEY|_PASS|_PWD)(_|$)|_KEY$", re.IGNORECASE)
_PATH_NAME = re.compile(r"_(FILE|PATH|DIR)$", re.IGNORECASE)
_SECRET_PARAMETER = r"[\w.-]*(?:password|passwd|pwd|pass|token|secret|api[_-]?key)"  # noqa: S105 -- only names
_URL_PASSWORDS = (
    re.compile(r"://[^/:\s]*:([^/\s]+)@"),
    # Some drivers accept an unescaped slash. The password then ends at the first or the last @ of its URL.
    re.compile(r"://[^/:\s]*:((?:(?!://)[^@\n])+)@"),
    re.compile(r"://[^/:\s]*:((?:(?!://)\S)+)@"),
    # JDBC and ODBC separate their parameters with semicolons, which are ordinary characters in a query.
    re.compile(rf"[?&]{_SECRET_PARAMETER}=([^&\s]+)", re.IGNORECASE),
    re.compile(rf"[?&;\s]{_SECRET_PARAMETER}=([^&;#,\"\s]+)", re.IGNORECASE),
)
_FAILURES = frozenset({OutcomeKind.FAILED, OutcomeKind.TIMED_OUT, OutcomeKind.LOST})
_PROCESS_LOGGER = f"{__name__}.process"
_log = Logger(__name__)


class LineBuffer:
    """Collects the writes to one stream, and passes on complete lines."""

    def __init__(self, on_lines: Callable[[bytes], None]) -> None:
        self._on_lines = on_lines
        self._rest = bytearray()

    def write(self, data: bytes) -> None:
        lines, newline, rest = data.rpartition(b"\n")
        if newline:
            self._rest += lines
            self.flush()
        self._rest += rest[: MAX_HELD_BYTES - len(self._rest)]

    def flush(self) -> None:
        if self._rest:
            self._on_lines(bytes(self._rest))
            self._rest.clear()


class AppLog:
    """Logs in the background, masking the secrets in ``environment`` and ``token_file``."""

    def __init__(
        self, environment: Mapping[str, str], *, token_file: Path | None = None, copies_jobs: bool = True
    ) -> None:
        self.copies_jobs = copies_jobs
        self._secrets = list(find_secrets(environment))
        self._token_file = token_file
        self._tokens: deque[str] = deque(maxlen=MAX_TOKENS)
        self._masker = Masker(self._secrets)
        self._backlog: deque[tuple[int, Iterator[None]]] = deque()
        """The size of each entry, and a generator that logs one record per step."""
        self._size = 0
        self._dropped = 0
        self._read_token()
        # This output is stored nowhere else, so ``log.level`` must not hide it.
        logging.getLogger(_PROCESS_LOGGER).setLevel(logging.INFO)

    def open_job_stream(self, job_id: str) -> LineBuffer:
        return LineBuffer(partial(self._add_lines, partial(_log.output, job_id=job_id)))

    def open_process_stream(self) -> LineBuffer:
        """Return a stream for output that belongs to no job, such as that of a lifespan or a subprocess."""
        return LineBuffer(partial(self._add_lines, Logger(_PROCESS_LOGGER).output))

    def mask(self, text: str) -> str:
        return self._masker.mask(text)

    def record_outcome(self, ref: AttemptRef, spec: JobSpec, outcome: Outcome) -> None:
        """Log an attempt if it failed, timed out or was lost."""
        error = outcome.error
        if error is not None and outcome.kind in _FAILURES:
            size = len(error.message) + len(error.traceback or "")
            # The higher limit keeps a flood of output from displacing failures.
            self._add(size, self._log_failure(ref, spec.name, error), 2 * MAX_BACKLOG_BYTES)

    def flush(self) -> None:
        """Log the backlog now, and drop what remains after ``FLUSH_SECONDS``."""
        self._log_backlog(FLUSH_SECONDS)
        self._dropped += self._size
        self._size = 0
        self._backlog.clear()
        self._report_dropped()

    def _add_lines(self, emit: Callable[[list[str]], None], lines: bytes) -> None:
        self._add(len(lines), self._log_lines(emit, lines), MAX_BACKLOG_BYTES)

    def _add(self, size: int, steps: Iterator[None], limit: int) -> None:
        if self._size + ENTRY_BYTES * len(self._backlog) >= limit:
            self._dropped += size
            return
        if not self._backlog:
            asyncio.get_running_loop().call_soon(self._log_slice)
        self._size += size
        self._backlog.append((size, steps))

    def _log_slice(self) -> None:
        self._log_backlog(SLICE_SECONDS)
        self._report_dropped()
        if self._backlog:
            asyncio.get_running_loop().call_soon(self._log_slice)

    def _log_backlog(self, seconds: float) -> None:
        self._read_token()
        deadline = time.monotonic() + seconds
        while self._backlog:
            size, steps = self._backlog[0]
            for _ in steps:
                if time.monotonic() > deadline:
                    return
            self._backlog.popleft()
            self._size -= size

    def _report_dropped(self) -> None:
        if self._dropped:
            _log.warning("the app writes faster than the worker can log", dropped_bytes=self._dropped)
            self._dropped = 0

    def _log_lines(self, emit: Callable[[list[str]], None], lines: bytes) -> Iterator[None]:
        masked = io.BytesIO(self._masker.mask_complete(lines))  # A secret may span lines.
        while group := [line.rstrip(b"\r\n") for line in itertools.islice(masked, LINES_PER_RECORD)]:
            if texts := [line[:MAX_LINE_BYTES].decode(errors="replace") for line in group if line]:
                emit(texts)
            yield

    def _log_failure(self, ref: AttemptRef, name: str, error: AttemptError) -> Iterator[None]:
        texts = {"error": f"{error.type}: {error.message}", "hint": error.hint}
        emit: Callable[..., None] = _log.info
        if error.retry_after is None:
            texts["exception"] = error.traceback
            emit = _log.error
        fields = {key: self._masker.mask(text).rstrip() for key, text in texts.items() if text}
        emit("attempt failed", job_id=ref.job_id, name=name, attempt=ref.attempt, **fields)
        yield

    def _read_token(self) -> None:
        """Add the current content of the token file to the secrets. The file may be replaced at any time."""
        if self._token_file is not None:
            with contextlib.suppress(ConfigError):
                token = read_token_file(self._token_file)
                if token not in self._tokens:
                    self._tokens.append(token)
                    self._masker = Masker([*self._secrets, *self._tokens])


def find_secrets(environment: Mapping[str, str]) -> Iterator[str]:
    for name, raw in environment.items():
        value = re.sub("[\udc80-\udcff]", "\n", raw)  # The parts between undecodable bytes are masked separately.
        if _SECRET_NAME.search(name) and not _PATH_NAME.search(name):
            yield value
        for pattern in _URL_PASSWORDS:
            for password in pattern.findall(value):
                yield from (password, unquote(password), unquote_plus(password))
