"""What a job in a guest writes, on its way to the host."""

from __future__ import annotations

import contextlib
import itertools
import os
import socket
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any  # decoded JSON

import pytest

from blixard.execution.backends.executor.messages import NUMBER_BYTES, STDOUT_TAG
from blixard.execution.guest.jobs import GuestJob
from blixard.execution.guest.protocol import DataStream, FrameKind
from blixard.execution.guest.runner import Bind
from blixard.execution.guest.sandbox import GuestSandbox


class Room(GuestSandbox):
    """A directory and pipes, without a process."""

    def __init__(self, directory: Path) -> None:
        (directory / "work").mkdir()
        self.directory = str(directory)
        self.pid, self.status = 1 << 22, None
        self.channel, self.job = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.pipes = {name: os.pipe() for name in ("stdin", "stdout", "stderr")}
        self.descriptors = {name: pipe[name == "stdin"] for name, pipe in self.pipes.items()}

    def create_mount_points(self, binds: Sequence[Bind]) -> None: ...

    def limit(self, limits: dict[str, Any]) -> None: ...

    def close(self) -> None:
        self.job.close()
        for descriptor in itertools.chain(*self.pipes.values()):
            os.close(descriptor)
        self.descriptors.clear()
        super().close()


class Agent:
    """Keeps the output that is sent, and calls no handler by itself."""

    def __init__(self, room: Room) -> None:
        self.room = room
        self.port = SimpleNamespace(send=self._send, is_congested=False)
        self.children: dict[int, Callable[[int], None]] = {}
        self.handlers: dict[int, Callable[[int], None]] = {}
        self.output = b""

    def _send(self, kind: int, _: int, body: bytes) -> None:
        if kind == FrameKind.DATA:
            self.output += body[1:]

    def acquire_sandbox(self, *, is_fresh: bool) -> Room:
        del is_fresh
        return self.room

    def listen(self, descriptor: int, handler: Callable[[int], None], events: int = 0) -> None:
        del events
        self.handlers[descriptor] = handler

    def unlisten(self, descriptor: int) -> None:
        del self.handlers[descriptor]


@pytest.fixture
def room(tmp_path: Path) -> Iterator[Room]:
    with contextlib.closing(Room(tmp_path)) as room:
        yield room


def test_what_a_child_process_writes_comes_behind_what_was_printed_before_it(room: Room) -> None:
    agent: Any = Agent(room)  # as much of one as a job that runs needs
    job = GuestJob(agent, 1, {"entry": "python", "limits": {}})
    job.handle_frame(FrameKind.END, bytes([DataStream.FILES]))
    for line in (b"1\n", b"2\n", b"3\n"):
        room.job.send(STDOUT_TAG + bytes(NUMBER_BYTES) + line)
    os.write(room.pipes["stdout"][1], b"child\n")
    agent.handlers[room.descriptors["stdout"]](room.descriptors["stdout"])
    assert agent.output == b"1\n2\n3\nchild\n"
