"""Packets between a worker and a Python executor, which carry calls in, and output and results out.

A VM's agent forwards them. It reads only the tag and the data of output packets.
"""

from __future__ import annotations

import msgspec

from blixard.domain.outcome import AttemptError
from blixard.domain.rules.run_age import RunAge
from blixard.execution.backends.zygote.messages import InputPlacement

STDOUT_TAG = b"1"
STDERR_TAG = b"2"
"""First byte of an output packet, followed by the call number and the data."""
JOURNAL_TAG = b"3"
"""First byte of a packet announcing that the results up to the given call number are in the journal.

An untagged packet is a result, and starts with a MessagePack array header.
"""
CALL_TAG = b"4"
"""First byte of a job's call to its worker, followed by the executor's call number and a ``JobCall``."""
REPLY_TAG = b"5"
"""First byte of a packet to the running job, followed by the executor's call number and a ``JobReply``."""
REPORT_LINE_TAG = b"6"
"""First byte of a packet with report lines from a Wasm module in a VM, followed by the call number and the lines."""
FAILURE_TAG = b"7"
"""First byte of a packet reporting that a job in a VM could not start, followed by a ``SpawnFailed``."""
JOIN = b"join"
"""The first packet to a reusable executor. It carries the ticket and journal pipes and, if it forks, its call queue."""
WORKFLOW_EXITED = "a workflow exited"
CALL_LIMIT_REACHED = "worn out"
"""The value of ``CallResult.retire`` when an executor has reached its call limit."""
LEFT_DAEMON_THREAD = "the job left a thread running in the background"
LEFT_OUTPUT_FILES = "the job wrote files to out/, which can be collected only when its sandbox exits"
MAX_OUTPUT_CHUNK = 32 * 1024
NUMBER_BYTES = 8
"""Size of the little-endian call number in tickets and output packets."""
LENGTH_BYTES = 2
"""Size of the little-endian length prefix of each result in the journal."""
MAX_JOURNAL_ENTRY_BYTES = 256
"""Larger results use the channel, so that the results of all calls queued in one executor fit in the journal pipe."""


class CallSpec(msgspec.Struct, frozen=True, array_like=True):
    """The part of a call that all calls of a spec share, encoded once. ``path`` is set for scripts."""

    root: str | None
    function: str | None
    encoding: str
    path: str | None
    environment: dict[str, str]
    memory_mb: int | None
    name: str = ""
    timeout: float | None = None
    workflow: bool = False
    queue: str = ""


class ExecutorCall(msgspec.Struct, frozen=True, array_like=True):
    """The per-attempt part of a call."""

    number: int
    job_id: str
    attempt: int
    arguments: bytes
    inputs: tuple[InputPlacement, ...] = ()
    scheduled_for: str = ""
    headers: dict[str, str] | None = None
    has_checkpoint: bool = False
    age: RunAge = RunAge.CURRENT
    has_emitted: bool = False


class CallBatch(msgspec.Struct, frozen=True, array_like=True):
    """Calls of one spec and namespace, to be run in order. ``task`` is a MessagePack-encoded ``CallSpec``.

    A reusable executor may start a call only after reading the ticket with its number. A call without a ticket has been
    reclaimed.
    """

    namespace: str
    task: bytes
    calls: tuple[ExecutorCall, ...]


class CallResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of one call.

    Timestamps are in microseconds since the epoch. ``duration`` is the run time of the job's own code, in seconds.
    ``native_stdout`` and ``native_stderr`` are the numbers of unread bytes in the stdout and stderr pipes. ``retire``
    is the reason why the executor exits after this call, or None if it continues.
    """

    number: int
    started_at: int
    finished_at: int
    duration: float
    exit_code: int
    result: bytes | None = None
    error: AttemptError | None = None
    native_stdout: int = 0
    native_stderr: int = 0
    retire: str | None = None
    left_files: bool = False
    """Whether the job left output files (see ``Launch.output``). Set only by reusable executors."""
    forgotten: tuple[str, ...] = ()
    """Files of the job that are not kept. Set only by reusable executors."""
    has_sent_files: bool = False
    """Whether the files that the job last sent over its channel are its output files."""
    types: str | None = None


encode = msgspec.msgpack.encode
decode_calls = msgspec.msgpack.Decoder(CallBatch).decode
decode_task = msgspec.msgpack.Decoder(CallSpec).decode
decode_result = msgspec.msgpack.Decoder(CallResult).decode
