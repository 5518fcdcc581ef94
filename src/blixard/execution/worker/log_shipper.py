"""Ship job output from a worker to the store: in order, in batches, and before the outcome is reported."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

from blixard.domain.clock import Clock
from blixard.domain.job_io.log import LogRecord
from blixard.domain.lease import AttemptRef
from blixard.domain.rules.limits import KIB, MIB
from blixard.errors import BlixardError, LimitExceeded, SessionExpired, StoreFull
from blixard.execution.backends.contract import OutputStream
from blixard.execution.worker.gateways.backoff import Backoff
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.execution.worker.gateways.sync_link import RETRYABLE_ERRORS
from blixard.protocol.workers import LogBatch

FLUSH_SECONDS = 0.02
"""How long output waits for more, unless it fills a request or its attempt has ended."""
MAX_CALL_BYTES = 768 * KIB
"""Keeps a request, including its envelope, below the 1 MiB limit of many proxies."""
MIN_CALL_BYTES = 4 * KIB
"""If a proxy rejects a request even of this size, the output is dropped."""
MAX_BUFFERED_BYTES = 64 * MIB
"""Limit on buffered output across all attempts. Anything beyond it is dropped and counted."""
BACKPRESSURE_BYTES = MAX_BUFFERED_BYTES // 4
"""Amount of buffered output above which backpressure is applied to jobs, where possible."""
RECORD_OVERHEAD = 64
"""Memory overhead per record, counted so that the limit also holds for jobs that write single bytes."""
MERGE_MICROSECONDS = 20_000
MERGE_BYTES = 64 * KIB
RECORD_BYTES = 4 * KIB
"""Longer output is split at line boundaries. Each record has its own checksum, which confines disk corruption."""
logger = logging.getLogger(__name__)


def _first_chunk_size(data: bytearray) -> int:
    """Return how many bytes of ``data`` go into the next record."""
    if len(data) <= RECORD_BYTES:
        return len(data)
    return data.rfind(b"\n", 0, RECORD_BYTES) + 1 or data.find(b"\n", RECORD_BYTES) + 1 or len(data)


class ExpiryListener(Protocol):
    def on_expired(self, error: SessionExpired) -> None: ...


class _Record:
    __slots__ = ("at", "data", "stream")

    def __init__(self, at: int, stream: OutputStream, data: bytes) -> None:
        self.at = at
        self.stream = stream
        self.data = bytearray(data)


class _AttemptOutput:
    """An attempt's buffered output. ``stored`` counts the bytes already stored; ``ended`` means no more will follow."""

    __slots__ = ("done", "dropped", "ended", "is_cancelled", "records", "ref", "stored")

    def __init__(self, ref: AttemptRef) -> None:
        self.ref = ref
        self.records: deque[_Record] = deque()
        self.stored = 0
        self.dropped = 0
        self.ended = False
        self.is_cancelled: Callable[[], bool] | None = None
        self.done: asyncio.Future[None] | None = None

    def add(self, at: int, stream: OutputStream, data: bytes) -> int:
        """Buffer ``data`` and return the memory that it adds."""
        last = self.records[-1] if self.records else None
        if last and last.stream is stream and at - last.at < MERGE_MICROSECONDS and len(last.data) < MERGE_BYTES:
            last.data += data
            return len(data)
        self.records.append(_Record(at, stream, data))
        return len(data) + RECORD_OVERHEAD

    def finish(self) -> None:
        if self.done is not None and not self.done.done():
            self.done.set_result(None)


class LogShipper:
    """Buffers the output of a session's attempts and sends it to the store, one request at a time, with retries."""

    def __init__(self, gateway: WorkerGateway, session: str, clock: Clock, listener: ExpiryListener) -> None:
        self._gateway = gateway
        self._session = session
        self._clock = clock
        self._listener = listener
        self._outputs: dict[AttemptRef, _AttemptOutput] = {}
        self._pending: dict[AttemptRef, _AttemptOutput] = {}
        self._buffered = 0
        self._call_bytes = MAX_CALL_BYTES
        """The current request size limit, which is lowered when a proxy rejects a request as too large."""
        self._urgent = asyncio.Event()
        self._has_data = asyncio.Event()

    def write(self, ref: AttemptRef, at: int, stream: OutputStream, data: bytes) -> None:
        """Buffer an attempt's output without blocking. Output beyond ``MAX_BUFFERED_BYTES`` is dropped and counted."""
        output = self._outputs.get(ref)
        if output is None:
            output = self._outputs[ref] = _AttemptOutput(ref)
        if self._buffered + len(data) > MAX_BUFFERED_BYTES:
            output.dropped += len(data)
            return
        self._buffered += output.add(at, stream, data)
        self._pending[ref] = output
        self._has_data.set()
        if self._buffered >= self._call_bytes:
            self._urgent.set()

    def is_behind(self) -> bool:
        """Return whether output is being produced faster than it can be stored."""
        return self._buffered > BACKPRESSURE_BYTES

    async def finish(
        self, ref: AttemptRef, *, dropped: int = 0, is_cancelled: Callable[[], bool] | None = None
    ) -> None:
        """Wait until all of an attempt's output is stored and its log is closed, or its lease is lost.

        ``dropped`` is the number of bytes that the backend discarded for exceeding the attempt's output limit. Once
        ``is_cancelled`` returns true, output for which the store has no space is discarded.
        """
        output = self._outputs.get(ref)
        if output is None:
            return
        output.dropped += dropped
        output.ended = True
        output.is_cancelled = is_cancelled
        output.done = asyncio.get_running_loop().create_future()
        self._pending[ref] = output
        self._skip_wait()
        await output.done

    def _skip_wait(self) -> None:
        self._has_data.set()
        self._urgent.set()

    def discard(self, ref: AttemptRef) -> None:
        """Drop the buffered output of an attempt whose lease is lost."""
        output = self._outputs.pop(ref, None)
        self._pending.pop(ref, None)
        if output is not None:
            self._buffered -= sum(len(r.data) + RECORD_OVERHEAD for r in output.records)
            output.records.clear()
            output.finish()

    async def run(self) -> None:
        """Send output until cancelled, or until the session has expired."""
        while True:
            await self._has_data.wait()
            await self._wait_for_more()
            self._has_data.clear()
            self._urgent.clear()
            try:
                if self._pending:
                    await self._send_batches()
            except SessionExpired as error:
                self._listener.on_expired(error)
                return

    async def _wait_for_more(self) -> None:
        try:
            async with asyncio.timeout(FLUSH_SECONDS):
                await self._urgent.wait()
        except TimeoutError:
            return

    async def _send_batches(self) -> None:
        batches = self._next_batches()
        refused = batches if len(batches) == 1 else []
        if not await self._append(batches):
            # One lost lease fails the whole request, so send each batch separately and drop only the rejected ones.
            refused = refused or [batch for batch in batches if not await self._append([batch])]
            for batch in refused:
                self.discard(batch.ref)

    def _next_batches(self) -> list[LogBatch]:
        batches = []
        remaining = self._call_bytes
        while self._pending and remaining > 0:
            output = self._pending.pop(next(iter(self._pending)))
            records = self._pop_records(output, remaining)
            remaining -= sum(len(record.data) for record in records)
            ended = output.ended and not output.records
            batches.append(
                LogBatch(
                    ref=output.ref,
                    offset=output.stored,
                    records=records,
                    ended=ended,
                    dropped=output.dropped if ended else 0,
                )
            )
            if output.records:
                self._pending[output.ref] = output
        if self._pending:
            self._skip_wait()
        return batches

    def _pop_records(self, output: _AttemptOutput, remaining: int) -> list[LogRecord]:
        taken = []
        while output.records and remaining > 0:
            record = output.records[0]
            data = bytes(record.data[: min(remaining, _first_chunk_size(record.data))])
            if len(data) < len(record.data):
                del record.data[: len(data)]
            else:
                output.records.popleft()
                self._buffered -= RECORD_OVERHEAD
            self._buffered -= len(data)
            remaining -= len(data)
            taken.append(LogRecord(record.at, str(record.stream), data))
        return taken

    def _reduce_request_size(self, batches: Sequence[LogBatch], error: LimitExceeded) -> None:
        """Requeue the records of an oversized request and halve the request size.

        If the request was already minimal, drop the records and count their bytes.
        """
        size = sum(len(record.data) for batch in batches for record in batch.records)
        is_at_minimum = size <= MIN_CALL_BYTES
        if is_at_minimum:
            logger.warning("output of %s was rejected: %s", [batch.ref.job_id for batch in batches], error)
        else:
            self._call_bytes = max(MIN_CALL_BYTES, min(size, self._call_bytes) // 2)
        for batch in batches:
            output = self._outputs.get(batch.ref)
            if output is None:
                continue
            if output.ended or not is_at_minimum:
                self._pending[batch.ref] = output
                self._skip_wait()
            if is_at_minimum:
                output.dropped += sum(len(record.data) for record in batch.records)
                continue
            for record in reversed(batch.records):
                output.records.appendleft(_Record(record.at, OutputStream(record.stream), record.data))
                self._buffered += len(record.data) + RECORD_OVERHEAD

    async def _append(self, batches: Sequence[LogBatch]) -> bool:
        """Store the batches, or requeue them for smaller requests.

        Return False if any batch is rejected. Raises ``SessionExpired``.
        """
        backoff = Backoff(self._clock)
        while True:
            try:
                await self._gateway.append_logs(self._session, batches)
                break
            except SessionExpired:
                raise
            except RETRYABLE_ERRORS as error:
                logger.debug("failed to store output; retrying: %s", error)
                if isinstance(error, StoreFull):
                    self._discard_cancelled()
            except LimitExceeded as error:
                if not any(batch.records for batch in batches):
                    return False
                self._reduce_request_size(batches, error)
                return True
            except BlixardError as error:
                logger.warning("output of %s was rejected: %s", [batch.ref.job_id for batch in batches], error)
                return False
            await backoff.pause()
        for batch in batches:
            self._record_stored(batch)
        return True

    def _discard_cancelled(self) -> None:
        for output in list(self._outputs.values()):
            if output.is_cancelled is not None and output.is_cancelled():
                self.discard(output.ref)

    def _record_stored(self, batch: LogBatch) -> None:
        output = self._outputs.get(batch.ref)
        if output is None:
            return
        output.stored += sum(len(record.data) for record in batch.records)
        if batch.ended:
            del self._outputs[batch.ref]
            output.finish()
