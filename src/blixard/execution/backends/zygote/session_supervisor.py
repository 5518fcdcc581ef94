"""The supervisor on macOS, which cannot adopt a job's orphans and finds them by their session instead."""

from __future__ import annotations

import contextlib

from blixard.execution.backends.sandbox.identity import OwnerMaps
from blixard.execution.backends.zygote.messages import Launch, Role, SpawnFailed
from blixard.execution.backends.zygote.supervisor import OUTPUT_DESCRIPTOR, NotStartedError, Supervisor
from blixard.system.platforms import IS_MACOS
from blixard.system.sessions import SessionGuard, SessionTree


def create_supervisor(descriptors: dict[Role, int], maps: OwnerMaps | None) -> Supervisor:
    return SessionSupervisor(descriptors, maps) if IS_MACOS else Supervisor(descriptors, maps)


class SessionSupervisor(Supervisor):
    def _fork(self, *keep: int) -> None:
        for_job = [descriptor for role, descriptor in self._descriptors.items() if role is not Role.CONTROL]
        try:
            self._guard = SessionGuard(for_job)
        except OSError as error:
            raise NotStartedError(SpawnFailed("ForkFailed", f"fork: {error.strerror}")) from error
        assert self._guard.descriptor > OUTPUT_DESCRIPTOR, "the job's process would replace this descriptor"
        super()._fork(self._guard.descriptor, *keep)
        self._tree = SessionTree(self._child)

    def _enter_sandbox(self, supervisor: int, life: int, launch: Launch) -> None:
        super()._enter_sandbox(supervisor, life, launch)
        self._guard.enroll()

    def _find_leftovers(self) -> list[int]:
        return self._tree.list_members()

    def _terminate(self) -> None:
        self._tree.list_members()  # Record the sessions of the job's children while they still have their parent.
        with contextlib.suppress(PermissionError):  # The process group has only zombies.
            super()._terminate()

    def _kill(self) -> None:
        self._tree.kill()
        super()._kill()

    def _kill_leftovers(self) -> None:
        if self._child:
            self._tree.kill()
            self._guard.close()
