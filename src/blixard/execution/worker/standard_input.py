"""An attempt's standard input, streamed from the control plane into a pipe that the job reads."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from blixard.domain.clock import Clock
from blixard.domain.job_io.standard_input import READ_CALL, SENDER_TIMEOUT_SECONDS, STEP_BYTES, InputPage, ReadInput
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.rules.limits import MIB
from blixard.errors import BlixardError
from blixard.execution.backends.readiness import wait_until_ready
from blixard.execution.backends.zygote.messages import OPEN_TO_JOB
from blixard.execution.worker.gateways.backoff import Backoff
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.execution.worker.gateways.sync_link import RETRYABLE_ERRORS
from blixard.protocol.workers import JobCallRequest
from blixard.system.descriptors import find_reopening_path, resize_pipe, set_pipe_mode

WAIT_SECONDS = 2.0
"""Long-poll wait for more input. Must be shorter than the gateway's timeout."""
PIPE_BYTES = MIB
"""A page of input fits in the pipe, so that the job can read it while the next one is fetched."""


class StandardInput:
    """Feeds a job's standard input. Created by ``open_input``.

    The pipe's read end stays open for the whole attempt, so that the job can open it at any time.
    """

    def __init__(self, gateway: WorkerGateway, session: str, ref: AttemptRef, clock: Clock) -> None:
        self._gateway = gateway
        self._session = session
        self._ref = ref
        self._clock = clock
        self.reading, self.writing = os.pipe()
        os.set_blocking(self.writing, False)
        set_pipe_mode(self.reading, OPEN_TO_JOB)
        resize_pipe(self.writing, PIPE_BYTES)
        self.problem = ""
        """Why the rest of the input is unavailable, or an empty string."""

    @property
    def path(self) -> Path:
        """The path at which this process can open the pipe."""
        return Path(find_reopening_path(self.reading))

    async def feed(self, abort: Callable[[], None]) -> None:
        """Write all input into the pipe and close it. ``abort`` is called if the input is incomplete."""
        try:
            self.problem = await self._copy_input()
        except BlixardError as error:  # for example, a lost lease, which ends the attempt anyway
            self.problem = f"cannot read the job's standard input: {error}"
        if self.problem:
            abort()
        else:
            self._close_write_end()

    def close(self) -> None:
        """Close both ends of the pipe. Call after the job has exited."""
        self._close_write_end()
        os.close(self.reading)

    def check_outcome(self, outcome: Outcome) -> Outcome:
        """Return the outcome, or a failure if the attempt was killed because its input was incomplete."""
        if not self.problem or outcome.kind is OutcomeKind.COMPLETED:
            return outcome
        error = AttemptError(
            type="InputIncomplete",
            message=self.problem,
            hint="submit the job again with all of its input",
            retryable=False,
        )
        return msgspec.structs.replace(outcome, kind=OutcomeKind.FAILED, error=error)

    async def _copy_input(self) -> str:
        """Copy the input into the pipe. Return an empty string on success, or a description of the problem."""
        read_input, read = ReadInput(), 0
        received_at = self._clock.monotonic()
        while True:
            page = await self._fetch_page(read_input)
            read += len(page.data)
            await self._write(page.data)
            if page.ended:
                return f"only the first {read} bytes of the job's standard input are available" if page.cut else ""
            if page.after > read_input.after:
                received_at = self._clock.monotonic()
            elif self._clock.monotonic() - received_at > SENDER_TIMEOUT_SECONDS:
                return f"the job's standard input stopped after {read} bytes because the sending process exited"
            steps = read // STEP_BYTES
            is_new = steps > (read - len(page.data)) // STEP_BYTES
            read_input = ReadInput(page.after, 0.0 if page.data else WAIT_SECONDS, steps if is_new else 0)

    async def _fetch_page(self, read_input: ReadInput) -> InputPage:
        """Fetch the next chunk, retrying until the control plane responds."""
        request = JobCallRequest(
            ref=self._ref, number=0, kind=READ_CALL, payload=msgspec.Raw(msgspec.json.encode(read_input))
        )
        backoff = Backoff(self._clock)
        while True:
            with contextlib.suppress(*RETRYABLE_ERRORS):
                reply = await self._gateway.call(self._session, request)
                return msgspec.json.decode(bytes(reply.payload), type=InputPage)
            await backoff.pause()

    async def _write(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[os.write(self.writing, rest) :]
            except BlockingIOError:
                await wait_until_ready(self.writing, to_write=True)

    def _close_write_end(self) -> None:
        if self.writing >= 0:
            os.close(self.writing)
            self.writing = -1


@contextlib.contextmanager
def open_input(gateway: WorkerGateway, session: str, ref: AttemptRef, clock: Clock) -> Iterator[StandardInput]:
    """Create the pipe and close it on exit. Raises ``OSError`` if this process has too many open files."""
    stdin = StandardInput(gateway, session, ref, clock)
    try:
        yield stdin
    finally:
        stdin.close()
