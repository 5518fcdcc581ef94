"""Runs a compiled Wasm module in the guest, with the same runner as on the host (backends/wasm/engine.py)."""

from __future__ import annotations

import socket

from blixard.execution.backends.executor.messages import (
    FAILURE_TAG,
    MAX_OUTPUT_CHUNK,
    NUMBER_BYTES,
    REPORT_LINE_TAG,
    STDERR_TAG,
    STDOUT_TAG,
)
from blixard.execution.backends.packets import PacketReader, send_packet
from blixard.execution.backends.wasm.engine import Imports, ModuleRunner, make_engine
from blixard.execution.backends.wasm.messages import RunRequest, decode_request, encode
from blixard.execution.backends.zygote.messages import SpawnFailed
from blixard.execution.backends.zygote.messages import encode as encode_failure


def run_wasm(channel: socket.socket) -> int:
    """Wait for a ``RunRequest``, execute it and return the exit code. Its paths refer to the job's sandbox."""
    received = PacketReader(channel).receive()
    if received is None:
        return 0
    request = decode_request(received[0])
    if not isinstance(request, RunRequest):
        failure = SpawnFailed("InternalError", "expected a request to run a module")
        send_packet(channel, FAILURE_TAG + encode_failure(failure))
        return 1

    def send(tag: bytes, data: bytes) -> None:
        head = tag + bytes(NUMBER_BYTES)
        for start in range(0, len(data), MAX_OUTPUT_CHUNK):
            channel.send(head + data[start : start + MAX_OUTPUT_CHUNK])

    engine = make_engine(fuel=request.fuel is not None)
    runner = ModuleRunner(
        engine,
        Imports(engine),
        write=lambda is_error, output: send(STDERR_TAG if is_error else STDOUT_TAG, output),
        tell=lambda line: send(REPORT_LINE_TAG, line),
    )
    send_packet(channel, encode(runner.run(request, lambda: None)))
    return 0
