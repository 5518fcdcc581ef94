"""The keeper answers whatever it is asked, and lives on: all programs of the box would end with it."""

from __future__ import annotations

import errno
import os
import select
import socket
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from blixard.sandboxes.agent import messages
from blixard.sandboxes.agent.keeper import SandboxAgent


@pytest.mark.parametrize(
    "order",
    [
        messages.StartProgram(1, (), ".", {}, b""),
        messages.WriteChunk(1, "/dev/null/x", b"", 0, True, "file"),
        messages.ReadChunk(1, __file__, 1 << 63),
    ],
)
def test_an_order_that_cannot_be_is_refused(order: messages.AgentCommand) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        assert SandboxAgent(theirs)._execute(order).problem


def test_a_terminal_makes_its_program_wait_for_the_reader() -> None:
    """Output of a full-screen program must not be thrown away, nor lie about without end."""
    ours, theirs = socket.socketpair()
    written = 3 * messages.TERMINAL_WINDOW
    order = messages.StartProgram(
        1, ("head", "-c", str(written), "/dev/zero"), ".", {"PATH": os.environ["PATH"]}, b"", terminal=(24, 80)
    )
    with ours, theirs:
        keeper = SandboxAgent(theirs)
        assert keeper._execute(order).problem is None
        seen, since = 0, 0
        while True:
            while not select.select([ours], [], [], 0)[0]:
                keeper._step(None)
            news = messages.decode_agent_message(ours.recv(messages.decode_length(ours.recv(4)), socket.MSG_WAITALL))
            if isinstance(news, messages.ProgramEnded):
                break
            assert isinstance(news, messages.Output)
            seen += len(news.data)
            since += len(news.data)
            assert since <= messages.TERMINAL_WINDOW
            if since == messages.TERMINAL_WINDOW:
                keeper._execute(messages.OutputRead(2, 1, since))
                since = 0
    assert (seen, news.exit_code) == (written, 0)


def test_what_short_children_have_used_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A build in the background is work, though none of its compilers lives for long."""
    compute = "import time\nwhile time.process_time() < 0.3: pass"
    shell = ["sh", "-c", '"$0" -c "$1"; echo done; read line', sys.executable, compute]
    ours, theirs = socket.socketpair()
    with ours, theirs, subprocess.Popen(shell, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as build:
        assert build.stdout is not None
        assert build.stdout.readline() == b"done\n"
        monkeypatch.setattr(os, "listdir", lambda _: [str(build.pid)])
        answer = SandboxAgent(theirs)._execute(messages.MeasureCpuTime(1))
        assert msgspec.msgpack.decode(answer.value, type=float) > 0.2
        build.communicate()


def test_an_interpreter_that_cannot_start_leaves_nothing_open(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> int:
        raise BlockingIOError(errno.EAGAIN, "too many processes")

    monkeypatch.setattr(os, "fork", refuse)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        keeper = SandboxAgent(theirs)
        before = len(list(Path("/proc/self/fd").iterdir()))
        answer = keeper._execute(messages.RunCell(1, "main", "1"))
        assert answer.problem == "cannot start a new interpreter: too many processes"
        assert len(list(Path("/proc/self/fd").iterdir())) == before


INTERRUPT_AT_ONCE = """
import select, signal, socket
from blixard.sandboxes.agent import messages
from blixard.sandboxes.agent.keeper import SandboxAgent

ours, theirs = socket.socketpair()
keeper = SandboxAgent(theirs)

def run(number, code, *more):
    for order in (messages.RunCell(number, "main", code), *more):
        assert keeper._execute(order).problem is None
    received, news = bytearray(), []
    while not any(isinstance(each, messages.ProgramEnded | messages.ContextEnded) for each in news):
        keeper._step(None)
        while select.select([ours], [], [], 0)[0]:
            received += ours.recv(1 << 20)
        news += map(messages.decode_agent_message, messages.take_messages(received))
    return news

for number in (1, 2):  # a new interpreter, and one that waits
    said, end = run(number, "while True: pass", messages.SendSignal(9, number, signal.SIGINT))
    assert said.event.name == "KeyboardInterrupt", said
    assert end == messages.ProgramEnded(number, 1), end
assert run(3, "None") == [messages.ProgramEnded(3, 0)]
"""


def test_a_cell_that_is_interrupted_before_it_begins_ends_alone() -> None:
    subprocess.run([sys.executable, "-c", INTERRUPT_AT_ONCE], check=True, timeout=100)
