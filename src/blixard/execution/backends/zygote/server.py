"""The zygote's main loop: fork and reap a supervisor for each request, and kill everything when the worker exits.

It runs as ``python -m blixard.execution.backends.zygote.launch CONTROL_FD PARENT_PID MODULE…``. One for commands
starts from ``launch_commands.py``, or in a fork of the worker (see ``early.py``).
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import itertools
import os
import select
import signal
import socket
import sys
import threading
import time
from typing import NoReturn

import blixard
from blixard.execution.backends.fork_safety import is_known_fork_safe
from blixard.execution.backends.installed_files import ModuleWatcher, SitePackagesSnapshot
from blixard.execution.backends.leftover_processes import has_exited
from blixard.execution.backends.packets import PacketReader, receive_after_reset, send_packet
from blixard.execution.backends.processors import start_session
from blixard.execution.backends.sandbox import kernel
from blixard.execution.backends.sandbox.identity import OwnerMaps, create_owner_maps, gain_capabilities
from blixard.execution.backends.sandbox.kernel import die_with_parent
from blixard.execution.backends.sandbox.namespaces import package_paths
from blixard.execution.backends.sandbox.own_namespaces import enter_own_namespaces, find_needed_namespaces, open_program
from blixard.execution.backends.zygote.kernel import become_subreaper, kill_descendants
from blixard.execution.backends.zygote.libraries import load_confined, next_preload_memory_limit, peak_rss_bytes
from blixard.execution.backends.zygote.memory import freeze_memory
from blixard.execution.backends.zygote.messages import (
    FREE,
    FREE_WITH_NETWORK,
    LOADED,
    LOCK_FOR_SANDBOXES,
    READY,
    RECEIVED,
    Outside,
    Role,
    SpawnFailed,
    SpawnRequest,
    decode_request,
    encode,
)
from blixard.execution.backends.zygote.sandboxes import supervise_sandboxes
from blixard.execution.backends.zygote.session_supervisor import create_supervisor
from blixard.system.descriptors import open_nonblocking_pipe
from blixard.system.packet_socket import LOSES_SOCKETS_IN_TRANSIT, adopt_socket, create_socket_pair
from blixard.system.platforms import IS_MACOS
from blixard.system.processes import list_children

PRELOADED = (
    "asyncio",
    "base64",
    "blixard.execution.backends.executor.main",
    "blixard.protocol.transport.problems",
    "blixard.sdk.submitting.timing",
    "collections",
    "contextlib",
    "csv",
    "dataclasses",
    "datetime",
    "decimal",
    "functools",
    "hashlib",
    "inspect",
    "itertools",
    "json",
    "logging",
    "math",
    "pathlib",
    "pickle",
    "random",
    "re",
    "shutil",
    "statistics",
    "string",
    "subprocess",
    "tempfile",
    "traceback",
    "typing",
    "urllib.parse",
    "uuid",
)
"""Modules that jobs commonly import, loaded once and shared by all forks. None of them may start a thread."""


MAX_BRANCHES = 4
"""Maximum number of branches (zygotes with preloaded libraries). Each holds about 100 MB, shared by its jobs."""
MAX_FAILED_PRELOADS = 256
PRELOAD_RETRY_SECONDS = 600.0
"""Delay before retrying libraries that could not be preloaded, which may have been due to low memory."""
IDLE_SECONDS = 60.0
"""How long a branch may be idle before it exits."""
CLEANUP_SECONDS = 2.0
"""How long to wait for supervisors to remove their files. This takes milliseconds once their jobs are killed."""


_BranchKey = tuple[tuple[str, ...], bool]
"""A branch's libraries, and whether its jobs are granted the host's network."""


class Zygote:
    """Serves spawn requests from ``control``.

    A branch is a zygote with preloaded ``libraries``. It is forked from the main zygote, which forwards it the requests
    that need those libraries.
    """

    def __init__(self, control: socket.socket, maps: OwnerMaps | None, libraries: tuple[str, ...] = ()) -> None:
        self._wake = _catch_signals()
        self._control = control
        self._maps = maps
        self._libraries = libraries
        self._branches: dict[_BranchKey, socket.socket] = {}
        self._watches: dict[socket.socket, ModuleWatcher] = {}
        """Watches on the files from which each branch loaded its libraries."""
        self._installation = SitePackagesSnapshot()
        self._held: dict[socket.socket, int] = {}
        """Memory usage, in bytes, of each branch that has finished loading."""
        self._failed_preloads: dict[_BranchKey, float] = {}
        """When preloading failed for each set of libraries. Jobs import those themselves."""
        self._reader = PacketReader(control)
        self._supervisors: set[int] = set()
        self._poller = select.poll()
        self._sockets: dict[int, socket.socket] = {}
        """Sockets to supervisors and branches, by file descriptor. Single-use supervisors send nothing."""
        self._free: dict[bytes, list[socket.socket]] = {FREE: [], FREE_WITH_NETWORK: []}
        """Sockets to idle sandbox supervisors, keyed by the message that announced them as idle."""
        self._cgroups: dict[socket.socket, tuple[str, ...]] = {}
        """The cgroups of each supervisor's last job, in which its next sandbox is prepared."""
        self._cleaning: set[socket.socket] = set()
        """Sockets to supervisors that must remove files from a user's directory after their job."""
        self._home = find_needed_namespaces()
        """Clone flags for sandbox supervisors. None if the host rules them out, so each sandbox gets its own."""

    def serve(self) -> None:
        """Serve until the backend closes its end."""
        control = self._control.fileno()
        self._poller.register(control, select.POLLIN)
        self._poller.register(self._wake, select.POLLIN)
        while True:
            ready = {
                descriptor for descriptor, _ in self._poller.poll(IDLE_SECONDS * 1000 if self._libraries else None)
            }
            if not ready and sum(map(len, self._free.values())) == len(self._sockets):
                return  # Exit when idle. The worker resends any request that races with the exit.
            # Handle these first, so that idle supervisors can take the next request.
            for descriptor in ready & self._sockets.keys():
                self._on_readable(self._sockets[descriptor])
            if self._wake in ready:
                if signal.SIGTERM in os.read(self._wake, 512):
                    return
                self._reap()
            if control in ready and not self._handle_request():
                return

    def wait_for_cleanup(self) -> None:
        """Wait for supervisors to remove their files from users' directories after they notice the backend's exit."""
        if IS_MACOS:
            self._stop_supervisors()
            return
        poller = select.poll()
        waiting = set()
        for sock in self._cleaning:
            sock.shutdown(socket.SHUT_WR)  # tells a branch to exit
            poller.register(sock, 0)  # wait only for hangup
            waiting.add(sock.fileno())
        end = time.monotonic() + CLEANUP_SECONDS
        while waiting and (ended := poller.poll(max(0.0, end - time.monotonic()) * 1000)):
            for descriptor, _ in ended:
                poller.unregister(descriptor)
                waiting.discard(descriptor)

    def _stop_supervisors(self) -> None:
        """Let each supervisor kill its own job, because this process could not adopt the orphans."""
        for pid in self._supervisors:
            os.kill(pid, signal.SIGTERM)
        for pid in self._supervisors:
            has_exited(pid, CLEANUP_SECONDS)

    def _handle_request(self) -> bool:
        received = self._reader.receive()
        if received is None:
            return False
        data, descriptors = received
        if LOSES_SOCKETS_IN_TRANSIT:
            with contextlib.suppress(ConnectionError):  # The worker has exited, which the next read reports.
                self._control.send(RECEIVED)
        try:
            request = decode_request(data)
            if not self._forward(request.outside, bytes(data), tuple(descriptors), cleans_up=request.has_placeholders):
                self._spawn(request, dict(zip(request.roles, descriptors, strict=True)))
        finally:
            for descriptor in descriptors:
                os.close(descriptor)
        return True

    def _on_readable(self, sock: socket.socket) -> None:
        """Handle a message: a sandbox supervisor is idle, a branch has finished loading, or either has exited."""
        message = receive_after_reset(lambda: sock.recv(32))
        if message in self._free:
            self._free[message].append(sock)
            return
        if message.startswith(LOADED):
            self._held[sock] = int(message[len(LOADED) :])
            return
        for key in [known for known, branch in self._branches.items() if branch is sock]:
            if sock not in self._held:
                if len(self._failed_preloads) >= MAX_FAILED_PRELOADS:
                    self._failed_preloads.clear()
                self._failed_preloads[key] = time.monotonic()
            self._retire_branch(key)
        self._held.pop(sock, None)
        self._poller.unregister(sock)
        del self._sockets[sock.fileno()]
        for free in self._free.values():
            if sock in free:
                free.remove(sock)
        self._cgroups.pop(sock, None)
        self._cleaning.discard(sock)
        sock.close()

    def _forward(
        self, outside: Outside | None, data: bytes, descriptors: tuple[int, ...], *, cleans_up: bool = False
    ) -> bool:
        """Forward a sandbox request to the branch with its libraries or an idle supervisor. Return False if none."""
        if outside is None:
            return False
        branch = self._find_branch(outside, descriptors) if outside.libraries and not self._libraries else None
        if branch not in self._held and not outside.awaits_libraries:
            branch = None
        sockets = self._free[FREE_WITH_NETWORK if outside.network else FREE] if branch is None else [branch]
        while sockets:
            sock = next((free for free in sockets if self._cgroups.get(free) == outside.cgroups), sockets[-1])
            sockets.remove(sock)
            try:
                send_packet(sock, data, descriptors)
            except ConnectionError:  # The process has exited, which its socket will report.
                if sock is branch:
                    self._on_readable(sock)
                    return self._forward(outside, data, descriptors, cleans_up=cleans_up)
            except OSError:  # The process cannot receive more file descriptors right now.
                continue
            else:
                self._cgroups[sock] = outside.cgroups
                if cleans_up:
                    self._cleaning.add(sock)
                return True
        return False

    def _find_branch(self, outside: Outside, descriptors: tuple[int, ...]) -> socket.socket | None:
        """Return the socket to the job's branch, starting one if needed, or None if the job must do its own imports.

        A new branch closes its copies of ``descriptors``. Only one branch loads at a time, because no job's limits
        apply to it.
        """
        if self._installation.poll():
            self._failed_preloads.clear()
            for key in list(self._branches):
                self._retire_branch(key)
        key = outside.libraries, outside.network
        if self._preload_failed(key):  # The leading tested libraries may still be preloadable.
            key = tuple(itertools.takewhile(is_known_fork_safe, outside.libraries)), outside.network
        if key in self._branches and self._watches[self._branches[key]].has_changes():
            self._retire_branch(key)
        may_load = len(self._branches) < MAX_BRANCHES and all(sock in self._held for sock in self._branches.values())
        if key[0] and key not in self._branches and may_load and not self._preload_failed(key):
            with contextlib.suppress(OSError):
                self._start_branch(key, descriptors)
        return self._branches.get(key)

    def _preload_failed(self, key: _BranchKey) -> bool:
        return key in self._failed_preloads and time.monotonic() < self._failed_preloads[key] + PRELOAD_RETRY_SECONDS

    def _start_branch(self, key: _BranchKey, descriptors: tuple[int, ...]) -> None:
        """Fork a branch, which closes its copies of ``descriptors``. Raises ``OSError``."""
        zygote, limit = os.getpid(), next_preload_memory_limit(self._held.values())
        watch = ModuleWatcher()
        try:
            pid, sock = self._fork()
        except OSError:
            watch.close()
            raise
        if pid == 0:
            for descriptor in descriptors:
                os.close(descriptor)
            _run_branch(sock, self._maps, key, watch, zygote, limit)
        self._branches[key], self._watches[sock] = sock, watch

    def _retire_branch(self, key: _BranchKey) -> None:
        """Stop sending requests to a branch. It finishes its running jobs and exits once it is idle."""
        self._watches.pop(self._branches.pop(key)).close()

    def _spawn(self, request: SpawnRequest, descriptors: dict[Role, int]) -> None:
        zygote, ids = os.getpid(), (os.geteuid(), os.getegid())
        home = None if request.outside is None else self._home
        try:
            pid, sock = self._fork(home or 0)
        except OSError as error:
            self._send_failure(descriptors[Role.CONTROL], f"fork: {error.strerror}")
            return
        if pid == 0:
            if request.outside is not None and home is not None:
                try:
                    if home:
                        enter_own_namespaces(ids, network=request.outside.network)
                    supervise_sandboxes(request, descriptors, self._maps, sock)
                finally:
                    # The sandboxes die with this process. Do not scan /proc for them, since it may show another
                    # namespace's PIDs.
                    os._exit(1)
            create_supervisor(descriptors, self._maps).run(zygote)
        if request.outside is not None:
            self._cgroups[sock] = request.outside.cgroups
        if request.has_placeholders:
            self._cleaning.add(sock)

    def _fork(self, flags: int = 0) -> tuple[int, socket.socket]:
        """Fork with a socket between parent and child. ``flags`` selects new namespaces. Raises ``OSError``."""
        sock, child_end = create_socket_pair()
        pid = kernel.fork(flags) if flags else os.fork()
        if pid == 0:
            for parent_end in (self._control, sock, *self._sockets.values()):
                parent_end.close()
            for watch in self._watches.values():
                watch.close()
            return pid, child_end
        self._supervisors.add(pid)
        child_end.close()
        self._sockets[sock.fileno()] = sock
        self._poller.register(sock, select.POLLIN)
        return pid, sock

    def _send_failure(self, control: int, reason: str) -> None:
        with contextlib.suppress(OSError), adopt_socket(os.dup(control)) as sock:
            sock.send(encode(SpawnFailed("ForkFailed", reason)))

    def _reap(self) -> None:
        """Reap exited supervisors and kill all other children, which are the orphans of killed supervisors."""
        with contextlib.suppress(ChildProcessError):
            while pid := os.waitpid(-1, os.WNOHANG)[0]:
                self._supervisors.discard(pid)
        self._kill_orphans()

    def _kill_orphans(self) -> None:
        for pid in list_children(os.getpid()):
            if pid not in self._supervisors:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def _run_branch(
    sock: socket.socket, maps: OwnerMaps | None, key: _BranchKey, watch: ModuleWatcher, zygote: int, limit: int
) -> NoReturn:
    """Load the libraries, then fork sandboxes for the jobs that use them, until the zygote closes the socket.

    If loading fails, this process exits, and the requests pending in the socket are retried. ``limit`` is the memory
    limit in bytes.
    """
    libraries, network = key
    try:
        branch = Zygote(sock, maps, libraries)
        become_subreaper()
        if load_confined(libraries, limit, network=network) and watch.add_new_modules():
            watch.close()
            die_with_parent(signal.SIGTERM, zygote)  # Changing the UID cleared the parent-death signal.
            sock.send(LOADED + str(peak_rss_bytes()).encode())
            branch.serve()
            branch.wait_for_cleanup()
    finally:
        kill_descendants()
        os._exit(0)


def _reset_inherited_signals() -> None:
    """Reset the signals that ``nohup`` or a shell ignored or blocked, because every job would inherit that."""
    signal.pthread_sigmask(signal.SIG_SETMASK, set())
    for number in signal.valid_signals() - {signal.SIGPIPE, signal.SIGXFSZ}:  # Python itself ignores these two
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL)


def _catch_signals() -> int:
    _reset_inherited_signals()
    reading, writing = open_nonblocking_pipe()
    signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    for number in (signal.SIGCHLD, signal.SIGTERM):
        signal.signal(number, lambda *_: None)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is handled by the worker
    return reading


def _declare_dummy_job() -> None:
    """Declare a dummy job, because the first declaration takes ten times as long as later ones."""
    blixard.App("any").job(_declare_dummy_job)


def read_arguments() -> tuple[socket.socket, int]:
    """Return the control socket and the worker's PID from the command line."""
    sock = adopt_socket(int(sys.argv[1]))
    os.set_inheritable(sock.fileno(), False)
    return sock, int(sys.argv[2])


def preload() -> socket.socket:
    """Load everything that jobs commonly need. Return the socket on which the backend sends requests."""
    sock, worker = read_arguments()
    _init_process(worker)
    for module in (*PRELOADED, *sys.argv[3:]):
        importlib.import_module(module)
    for name in blixard.__all__:
        # Resolve lazy attributes now, or each job would have to look up their modules.
        setattr(blixard, name, getattr(blixard, name))
    _declare_dummy_job()
    package_paths()
    importlib.import_module("blixard.execution.backends.executor.image").find_worker_state()
    open_program()
    return sock


def serve(sock: socket.socket) -> NoReturn:
    """Run as the zygote from which Python jobs are forked."""
    freeze_memory()
    _serve(sock)


def serve_commands(sock: socket.socket, worker: int) -> NoReturn:
    """Run as the zygote for commands, which preloads nothing."""
    _init_process(worker)
    gc.freeze()  # Skip the rest of ``freeze_memory``, since each fork soon calls exec.
    _serve(sock)


def _init_process(worker: int) -> None:
    start_session()
    die_with_parent(signal.SIGTERM, worker)
    become_subreaper()


def _serve(sock: socket.socket) -> NoReturn:
    """Serve requests until the backend closes its end of the socket."""
    assert threading.active_count() == 1, "a zygote with threads cannot fork safely"
    code = 0
    try:
        # The message carries the session lock, which supervisors hold but jobs' programs do not inherit.
        if (received := PacketReader(sock).receive()) is not None:
            if received[0] == LOCK_FOR_SANDBOXES:
                gain_capabilities()
            zygote = Zygote(sock, create_owner_maps())
            sock.send(READY)
            zygote.serve()
            zygote.wait_for_cleanup()
    except ConnectionError:  # The worker has exited.
        pass
    except Exception:  # noqa: BLE001 -- ``os._exit`` would hide it
        code = 1
        sys.excepthook(*sys.exc_info())
    finally:
        kill_descendants()
        os._exit(code)
