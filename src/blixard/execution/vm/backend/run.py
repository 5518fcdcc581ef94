"""Run one attempt in a leased VM: send the job, receive its output and stop it."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import TypeVar

import msgspec

from blixard.domain.job_io.job_call import JobReply, decode_call, encode
from blixard.domain.outcome import OutcomeKind
from blixard.domain.payload import CommandPayload, WasmPayload
from blixard.domain.requirements import VmMode
from blixard.domain.rules.limits import MIB
from blixard.errors import MachineLost
from blixard.execution.backends.attempt import Attempt
from blixard.execution.backends.contract import BackendSettings, Execution, OutputStream
from blixard.execution.backends.executor.messages import (
    CALL_TAG,
    FAILURE_TAG,
    NUMBER_BYTES,
    REPLY_TAG,
    CallResult,
    decode_result,
)
from blixard.execution.backends.outcomes import format_save_error
from blixard.execution.backends.processors import set_vm_priority
from blixard.execution.backends.readiness import wait_until_ready
from blixard.execution.backends.runner import MAX_UNSENT_REPLIES
from blixard.execution.backends.task_backend import TaskAttempt, TaskRunner
from blixard.execution.backends.wasm.messages import CompileReport, RunReport, decode_report
from blixard.execution.backends.zygote.messages import SpawnFailed, decode_failure
from blixard.execution.guest.protocol import (
    MAX_PACKET_BYTES,
    WINDOW_BYTES,
    DataStream,
    Malformed,
    PacketAssembler,
    encode_packet,
)
from blixard.execution.vm.agent_link import GuestChannel, GuestExit
from blixard.execution.vm.backend.files import ChangedFileWriter
from blixard.execution.vm.backend.plan import JobPlan
from blixard.execution.vm.backend.relay import start_relay
from blixard.execution.vm.lease import VmLease
from blixard.system.threads import finish_in_thread

KILL_SECONDS = 30.0
"""Timeout for the guest to kill a job or to clean up after it."""
SETUP_SECONDS = 120.0
"""Timeout for the guest to start the job, on top of the transfer time for its files."""
FILE_RETURN_SECONDS = 30.0
"""Timeout for the guest to return the finished job's files, on top of their transfer time."""
SLOWEST_BYTES_PER_SECOND = 1024 * 1024
CAUSE_SECONDS = 2.0
"""How long to wait for the cause after the connection to a VM breaks."""
PRIORITY_RETRY_DELAY = 0.05
"""Delay before retrying a change of the VM's priority. Unprivileged users are limited to ten changes per second."""
STDIN_CHUNK = 128 * 1024
LastPacket = SpawnFailed | CallResult | RunReport
_T = TypeVar("_T")
_STREAMS = {DataStream.STDOUT: OutputStream.STDOUT, DataStream.STDERR: OutputStream.STDERR}


class Run(TaskRunner):
    """One attempt's run in one VM. Call ``run`` once, then ``clear``."""

    def __init__(self, attempt: TaskAttempt, plan: JobPlan, lease: VmLease, settings: BackendSettings) -> None:
        super().__init__(attempt)
        self.last_packet: LastPacket | None = None
        self.is_broken = False
        """Whether the job has written to its runner's channel, which is then no longer trusted."""
        self.files_error = ""
        """Why the files that the job wrote could not be saved."""
        self.conflicts: Mapping[str, str | None] = {}
        """See ``ChangedFileWriter.conflicts``."""
        self.has_all_files = False
        """Whether all files that the job wrote were saved."""
        self._execution = attempt.execution
        self._plan = plan
        self._lease = lease
        self._settings = settings
        self._joiner = PacketAssembler(MAX_PACKET_BYTES)
        self._channel: GuestChannel | None = None
        self._replies: asyncio.Queue[bytes] = asyncio.Queue()
        self._abandoned: asyncio.Future[str] = self._loop.create_future()
        self._disk = settings.disk_mb * MIB + plan.files.size
        self._files = (
            ChangedFileWriter(plan.returned, plan.files.items, plan.hidden, self._disk, str(settings.scratch))
            if plan.returned
            else None
        )
        self._nice = attempt.execution.spec.nice if lease.pid else 0
        self._is_returning_files = False
        self._chunks: asyncio.Queue[bytes | None] = asyncio.Queue()

    async def run(self) -> GuestExit:
        """Run the job and return its exit report once all of its processes are gone. Raises ``MachineLost``."""
        self.attempt.runner = self
        # Start the relay before the job, so that the guest is already listening.
        relay = start_relay(self._lease.link, self._execution, self.attempt.warn, self._settings)
        try:
            return await self._run_job()
        except MachineLost:
            if self.attempt.started_at is None:
                self.attempt.runner = None  # The attempt will be retried unless it is interrupted.
            raise
        finally:
            self.has_ended = True
            if relay is not None:
                await relay.close()

    async def _run_job(self) -> GuestExit:
        self._channel = channel = self._lease.link.open(self._plan.order, self)
        self._abandon_after(SETUP_SECONDS + self._plan.files.size / SLOWEST_BYTES_PER_SECOND, "did not start the job")
        if self.attempt.ending is not None:
            channel.kill()
        helpers = [asyncio.create_task(self._send(), name="send a job")]
        if self._files is not None:
            helpers.append(asyncio.create_task(self._write_files(self._files), name="write a job's files"))
        try:
            end = await self._wait_for(channel.exited)
            if self._files is not None:
                self._chunks.put_nowait(None)
                await helpers[-1]
                self.has_all_files = not self.files_error
                self.conflicts = self._files.conflicts
            return end
        finally:
            self.stop_timers()
            for helper in helpers:
                helper.cancel()
            await asyncio.gather(*helpers, return_exceptions=True)
            if self._files is not None:
                self._files.close()

    async def clear(self) -> None:
        """Wait until the guest has cleaned up after the job. Raises ``MachineLost``."""
        assert self._channel is not None
        self._abandon_after(KILL_SECONDS, "did not clean up after the job")
        try:
            await self._wait_for(self._channel.closed)
            while self._nice and not self._set_priority(0):  # noqa: ASYNC110 -- there is no event to wait for
                await asyncio.sleep(PRIORITY_RETRY_DELAY)
        finally:
            self.stop_timers()

    # -- messages from the guest --------------------------------------------------------------------------------------

    def started(self) -> None:
        if self.attempt.ending is None:  # If the job is being killed, keep the kill deadline.
            self.stop_timers()
        self.start_timers()
        self.attempt.start()
        if self._nice:
            self._lower_priority()

    def _lower_priority(self) -> None:
        """Lower the VM's priority while the job's code runs. At other times, the guest must respond promptly."""
        if not self._set_priority(self._nice):
            self._timers.append(self._loop.call_later(PRIORITY_RETRY_DELAY, self._lower_priority))

    def _set_priority(self, nice: int) -> bool:
        return set_vm_priority(self._lease.pid, nice, is_shared=self._plan.need.mode is VmMode.SERVICE)

    def data(self, stream: int, data: bytes) -> bool:
        if stream in _STREAMS:
            self.attempt.write(_STREAMS[stream], data)
        elif stream == DataStream.PACKET:
            self._handle_packets(data)
        elif stream == DataStream.TOLD:
            self.attempt.parse_reports(data)
        elif self._files is None:
            raise Malformed("unexpected files from the guest")  # Unread files would pile up in host memory.
        else:
            self._begin_file_transfer()
            self._chunks.put_nowait(data)
            return False
        return True

    def _begin_file_transfer(self) -> None:
        """Stop the job's timeouts, now that its files are arriving. A cancelled job keeps its deadline."""
        if self._is_returning_files:
            return
        self._is_returning_files = True
        if self._nice:
            self._set_priority(0)
        if self.attempt.ending in (None, OutcomeKind.TIMED_OUT):
            self.stop_timers()
            self._abandon_after(
                FILE_RETURN_SECONDS + self._disk / SLOWEST_BYTES_PER_SECOND, "did not return the job's files"
            )

    def _handle_packets(self, data: bytes) -> None:
        if self.is_broken:
            return
        for packet in self._joiner.feed(data):
            if packet[:1] == CALL_TAG and self._handle_call(packet[1 + NUMBER_BYTES :]):
                continue
            try:
                if self.last_packet is not None:
                    raise ValueError("duplicate result")  # noqa: TRY301 -- shares the handler below
                self.last_packet = read_last_packet(self._execution, packet)
            except ValueError, msgspec.DecodeError, RecursionError:
                self.kill_for_protocol_violation()
                return

    def _handle_call(self, data: bytes) -> bool:
        """Forward a job call to the worker. Return False if only malicious code could have sent it."""
        if isinstance(self._execution.spec.payload, CommandPayload | WasmPayload):
            return False
        try:
            call = decode_call(data)
        except msgspec.DecodeError:
            return False
        self.attempt.call(call)
        return True

    def reply(self, attempt: Attempt, reply: JobReply) -> None:
        """Send a reply or a cancellation to the job. Kill a job that does not read its replies."""
        del attempt
        if self._replies.qsize() >= MAX_UNSENT_REPLIES:
            self.kill_for_protocol_violation()
        else:
            self._replies.put_nowait(encode_packet(REPLY_TAG + bytes(NUMBER_BYTES) + encode(reply)))

    def kill_for_protocol_violation(self) -> None:
        """Kill a job that has written to its runner's channel, and ignore the rest of the channel."""
        self.is_broken = True
        self.kill()

    # -- messages to the guest ----------------------------------------------------------------------------------------

    async def _send(self) -> None:
        """Send the files and the task, then stdin and replies. Returns if the VM is lost, which ``run`` reports."""
        channel = self._channel
        assert channel is not None
        try:
            chunks = self._plan.files.stream(None if self._files is None else self._files.seen)
            while (chunk := await asyncio.to_thread(next, chunks, None)) is not None:
                if self.attempt.ending is not None:  # The guest needs EOF on the files before it can kill the job.
                    break
                await channel.load(DataStream.FILES, chunk)
            if self._plan.packet is not None:
                await channel.load(DataStream.PACKET, encode_packet(self._plan.packet))
            channel.end(DataStream.FILES)
            await asyncio.gather(self._send_stdin(channel), self._send_replies(channel))
        except MachineLost:
            return
        except OSError as error:
            self._abandon(f"cannot read one of the job's files: {error}")

    async def _send_stdin(self, channel: GuestChannel) -> None:
        """Stream stdin, possibly for the job's whole duration, leaving part of the window free for replies."""
        if self._execution.stdin is not None:
            async for data in _stream_file(self._execution.stdin):
                await channel.send(DataStream.STDIN, data, spare=WINDOW_BYTES // 2)
        channel.end(DataStream.STDIN)

    async def _send_replies(self, channel: GuestChannel) -> None:
        while True:
            await channel.send(DataStream.PACKET, await self._replies.get())

    def terminate(self) -> None:
        """Send SIGTERM to the job's process group. An unstarted job has nothing to clean up and is killed."""
        if self.attempt.started_at is None:
            self.kill()
        elif self._channel is not None:
            self._channel.signal(signal.SIGTERM)

    def kill(self) -> None:
        if self._channel is not None:
            self._channel.kill()
            self._abandon_after(KILL_SECONDS, "did not kill the job")

    def _abandon_after(self, seconds: float, what: str) -> None:
        self._timers.append(
            self._loop.call_later(seconds, self._abandon, f"the guest is unresponsive: it {what} within {seconds:g} s")
        )

    def _abandon(self, cause: str) -> None:
        if not self._abandoned.done():
            self._abandoned.set_result(cause)

    async def _wait_for(self, end: asyncio.Future[_T]) -> _T:
        """Wait for ``end``. Raises ``MachineLost`` if the VM is lost first."""
        lost = self._lease.lost
        ends: set[asyncio.Future[_T] | asyncio.Future[str]] = {end, lost, self._abandoned}
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if end.done() and end.exception() is None:
            return end.result()
        if self._abandoned.done():
            raise MachineLost(self._abandoned.result())
        if not lost.done():
            await asyncio.wait([lost], timeout=CAUSE_SECONDS)
        if lost.done():
            raise MachineLost(lost.result())
        return end.result()

    # -- returned files -----------------------------------------------------------------------------------------------

    async def _write_files(self, files: ChangedFileWriter) -> None:
        assert self._channel is not None
        while (chunk := await self._chunks.get()) is not None:
            if not self.files_error:
                try:
                    await finish_in_thread(files.feed, chunk)
                except Malformed as error:
                    self._abandon(str(error))
                except OSError as error:
                    self.files_error = format_save_error(error)
            self._channel.acknowledge(len(chunk))
        if not self.files_error:
            try:
                await finish_in_thread(files.finish)
            except OSError as error:
                self.files_error = format_save_error(error)


def read_last_packet(execution: Execution, packet: bytes) -> LastPacket:
    """Decode the guest's final packet for a job.

    Raises ``ValueError`` or ``DecodeError`` if only malicious code could have sent it.
    """
    payload = execution.spec.payload
    if packet[:1] == FAILURE_TAG:
        return decode_failure(packet[1:])
    if isinstance(payload, CommandPayload):
        raise ValueError("unexpected result from a command")  # noqa: TRY004 -- bad data from the job, not a programming error
    last: CallResult | RunReport | CompileReport
    last = decode_report(packet) if isinstance(payload, WasmPayload) else decode_result(packet)
    if isinstance(last, CompileReport) or (isinstance(last, CallResult) and last.number):
        raise ValueError("result for an unknown call")
    return last


async def _stream_file(path: Path) -> AsyncIterator[bytes]:
    """Stream the content of a pipe or file without a thread, which could stay blocked after the job ends."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        while True:
            try:
                data = os.read(descriptor, STDIN_CHUNK)
            except BlockingIOError:
                await wait_until_ready(descriptor)
                continue
            if not data:
                return
            yield data
    finally:
        os.close(descriptor)
