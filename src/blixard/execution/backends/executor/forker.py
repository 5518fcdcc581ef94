"""Run each call in a fork of a process that has imported its function, so that calls do not share memory.

Every page that parent or child writes to is copied, and Python's reference counting writes to every object that it
touches. Both processes therefore do as little as possible.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # typeshed has no stub for it
import gc
import os
import random
import signal
import tempfile
import weakref
from typing import NoReturn

import msgspec

from blixard.domain.values.typed_json import attach_types, find_types
from blixard.execution.backends.executor.calls import CallOutcome
from blixard.execution.backends.fork_safety import ForkCheck
from blixard.execution.backends.generators import RandomStateMonitor, seed_generators
from blixard.execution.backends.packets import create_memfd, read_memfd
from blixard.execution.backends.sandbox.kernel import close_all_except
from blixard.execution.backends.sandbox.namespaces import exit_with_status
from blixard.execution.backends.zygote.kernel import become_subreaper, kill_descendants
from blixard.execution.backends.zygote.memory import freeze_memory
from blixard.system.processes import IS_FORK_SAFE

PerformedCall = tuple[CallOutcome, float, str | None]
"""A call's ending, its duration in seconds, and the reason why its process must not be reused, if any."""
_encode = msgspec.msgpack.encode
_decode = msgspec.msgpack.Decoder(tuple[CallOutcome, float, str | None, str | None]).decode
"""Decodes a ``PerformedCall``, followed by the types of its result."""
RESULT_DESCRIPTOR = 4
"""File descriptor of the memfd to which a fork writes its result. It follows that of the job's channel."""
_CANCEL = int(signal.SIGTERM)
_CANCEL_ALONE = (_CANCEL,)
_UNBLOCK = int(signal.SIG_UNBLOCK)
"""Plain integers for ``_signal``, because each enum would make a fork copy about twenty pages."""


class Forker:
    """Forks this process for each call and waits for the result. Create it before importing the function."""

    def __init__(self) -> None:
        self._check = ForkCheck() if IS_FORK_SAFE else None
        self.generators = RandomStateMonitor()
        """Import the function inside this context."""
        self._random_state: tuple[object, ...] | None = None
        self._ipc_info = -1
        self._child = 0

    def prepare(self) -> str | None:
        """Prepare for cheap forks. If a fork would differ from a fresh import of the function, return why."""
        if self._check is None:
            return 'warm="fork" is unsafe on macOS; warm=True does not fork'
        obstacle = self._check.find_fork_hazard()
        if obstacle is None and not all(self.generators.seeded.values()):
            obstacle = "seeded a random number generator with a computed value"
        if obstacle is not None:
            return f'its imports {obstacle}, which is incompatible with warm="fork"; warm=True does not fork'
        if "random" in self.generators.seeded:
            self._random_state = random.getstate()
        _keep_temporary_directories()
        freeze_memory()
        # Cancellation signals all of the job's processes, and this one must survive while the call shuts down.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        return None

    def fork(self) -> bool:
        """Fork, and return True in the child."""
        self._ipc_info = create_memfd(b"")
        seed_generators(self.generators.seeded)  # Seed in the parent to avoid copy-on-write faults in the child.
        was_cancelled = _CANCEL in _signal.sigpending()
        self._child = os.fork()
        if self._child:
            return False
        become_subreaper()
        if self._random_state is not None:
            random.setstate(self._random_state)  # Undo Python's reseeding after fork.
        # The executor's open files would look like files that the job failed to close.
        os.dup2(self._ipc_info, RESULT_DESCRIPTOR, inheritable=False)
        close_all_except(range(RESULT_DESCRIPTOR + 1))
        _signal.pthread_sigmask(_UNBLOCK, _CANCEL_ALONE)
        if was_cancelled:
            signal.raise_signal(signal.SIGTERM)
        return True

    @staticmethod
    def exit_child(performed: PerformedCall) -> NoReturn:
        """Write the call's result and exit the child."""
        outcome, duration, retire = performed
        plain = msgspec.structs.replace(outcome, result=outcome.result and bytes(outcome.result))
        result = _encode((plain, duration, retire, find_types(outcome.result)))
        while result:
            result = result[os.write(RESULT_DESCRIPTOR, result) :]
        os._exit(0)

    def wait(self) -> PerformedCall:
        """Wait for the child and return its result. If it left none, exit with the child's status."""
        _, status = os.waitpid(self._child, 0)
        try:
            os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:  # the common case; searching for leftover processes would take as long as the fork
            pass
        else:
            kill_descendants()
        try:
            outcome, duration, retire, types = _decode(read_memfd(self._ipc_info))
        except msgspec.DecodeError:  # the child exited in the middle of its call
            return exit_with_status(status)
        finally:
            os.close(self._ipc_info)
        result = outcome.result and attach_types(outcome.result, types)
        return msgspec.structs.replace(outcome, result=result), duration, retire


def _keep_temporary_directories() -> None:
    """Stop forks from deleting a module's ``TemporaryDirectory`` on exit. It is deleted with the executor's files."""
    for each in gc.get_objects():
        if type(each) is tempfile.TemporaryDirectory and os.path.dirname(each.name) == os.environ.get("TMPDIR"):
            for value in vars(each).values():
                if isinstance(value, weakref.finalize):
                    value.detach()
