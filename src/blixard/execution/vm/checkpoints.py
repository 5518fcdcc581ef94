"""``vm snapshot`` and ``vm fork``. A snapshot is saved like a paused sandbox's memory, and a fork resumes from it."""

from __future__ import annotations

import itertools
import shutil
from pathlib import Path
from typing import cast

import msgspec

from blixard.domain.requirements import VmMode
from blixard.errors import LimitExceeded
from blixard.execution.vm.coordinator import VmCoordinator
from blixard.execution.vm.lease import VmRequirements
from blixard.execution.vm.messages import SnapshotVm, StartLease
from blixard.execution.vm.policy import VmShape
from blixard.system.threads import finish_in_thread

MAX_SNAPSHOTS = 20


class LocalCheckpoints:
    """The snapshots in a manager's ``runtime`` directory, which is deleted when it stops."""

    def __init__(self, coordinator: VmCoordinator) -> None:
        self._coordinator = coordinator
        self._numbers = itertools.count(1)
        self._saved: dict[str, VmRequirements | None] = {}
        """What a fork of each snapshot needs, or None while it is being saved."""

    async def save(self, vm_id: str, runtime: Path) -> str:
        namespace = self._coordinator.view(vm_id).namespace
        if len(self._saved) >= MAX_SNAPSHOTS:
            raise LimitExceeded(
                f"the limit of {MAX_SNAPSHOTS} snapshots has been reached (MAX_SNAPSHOTS)",
                hint="snapshots are deleted when their worker stops",
            )
        name = f"{vm_id}.{next(self._numbers)}"
        self._saved[name], path = None, runtime / name
        try:
            shape = await self._coordinator.request(lambda ticket: SnapshotVm(ticket=ticket, vm_id=vm_id, path=path))
        except Exception:  # After a cancellation, the pool still writes the files, so they count toward the limit.
            await self._delete(path)
            raise
        fields = msgspec.structs.asdict(cast("VmShape", shape))
        self._saved[name] = VmRequirements(namespace=namespace, mode=VmMode.SERVICE, **fields)
        self._coordinator.record_event("SnapshotTaken", {"vm_id": vm_id, "name": name})
        return name

    async def fork(self, source: str, runtime: Path) -> str:
        name = source if self._saved.get(source) else await self.save(source, runtime)
        need, note = self._saved[name], f"a copy of {source}"
        assert need is not None
        try:
            request = self._coordinator.request(lambda ticket: StartLease(ticket=ticket, need=need, note=note))
            return cast("str", await request)
        finally:
            if name != source:
                await self._delete(runtime / name)

    async def _delete(self, path: Path) -> None:
        del self._saved[path.name]
        await finish_in_thread(lambda: shutil.rmtree(path, ignore_errors=True))
