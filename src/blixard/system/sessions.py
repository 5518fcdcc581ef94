"""Finds and kills a job's processes on macOS, which has neither subreapers nor a signal for a parent's death."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Iterable
from typing import NoReturn

from blixard.system.processes import POLL_SECONDS, find_session, list_children, list_processes


class SessionTree:
    """The processes in a leader's session, their descendants, and the sessions that those have started.

    A process escapes if it starts a session and loses its parent before it is first listed, as a daemon does.
    """

    def __init__(self, leader: int) -> None:
        self._sessions = {leader}

    def list_members(self) -> list[int]:
        """Return the running processes except the caller, and remember their sessions."""
        sessions = {pid: session for pid in list_processes() if (session := find_session(pid))}
        self._sessions.intersection_update({*sessions, *sessions.values()})  # Another process may get a free number.
        members: set[int] = set()
        while found := {pid for pid in sessions if sessions[pid] in self._sessions} - members:
            members |= found
            self._sessions.update(sessions[child] for pid in found for child in list_children(pid) if child in sessions)
        return sorted(members - {os.getpid()})

    def kill(self) -> None:
        """Kill the processes, except the caller and those of other users, and wait until they have exited."""
        while True:
            # Stop them first, so that none loses its parent or reacts to the death of another.
            stopped: set[int] = set()
            while found := _send(set(self.list_members()) - stopped, signal.SIGSTOP):
                stopped |= found
            if not _send(stopped, signal.SIGKILL):
                return
            time.sleep(POLL_SECONDS)


def _send(pids: Iterable[int], number: int) -> set[int]:
    """Signal processes, and return those that received the signal."""
    reached = set()
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)
            reached.add(pid)
    return reached


class SessionGuard:
    """A fork of this single-threaded process, which kills a session if this process dies. Raises ``OSError``.

    Until then, it holds this process's locks and sockets, apart from the ``unneeded`` descriptors.
    """

    def __init__(self, unneeded: Iterable[int]) -> None:
        reading, self.descriptor = os.pipe()
        self._pid = os.fork()
        if self._pid == 0:
            _run_guard(reading, [self.descriptor, *unneeded])
        os.close(reading)

    def enroll(self) -> None:
        """Name the caller, a later fork that has started its session, as the leader to kill."""
        os.write(self.descriptor, str(os.getpid()).encode())
        os.close(self.descriptor)

    def close(self) -> None:
        """Kill the session, and wait for the guard to exit."""
        os.close(self.descriptor)
        with contextlib.suppress(ChildProcessError):  # It was killed, and has been reaped.
            os.waitpid(self._pid, 0)


def _run_guard(reading: int, unneeded: Iterable[int]) -> NoReturn:
    try:
        os.setpgid(0, 0)  # Survive a signal to the parent's group.
        signal.set_wakeup_fd(-1)
        for descriptor in unneeded:
            os.close(descriptor)
        with open(reading, "rb") as pipe:
            if leader := pipe.read():
                SessionTree(int(leader)).kill()
    finally:
        os._exit(0)
