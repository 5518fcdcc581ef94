"""Warns about a new schedule whose jobs no connected worker can sandbox."""

from __future__ import annotations

from blixard.cli.output import note
from blixard.client.async_client import AsyncClient
from blixard.domain.requirements import Isolation, WorkerType, select_worker_type
from blixard.domain.rules.placement import NO_SANDBOX
from blixard.domain.spec import JobSpec
from blixard.domain.worker import SessionState
from blixard.errors import BlixardError


async def warn_missing_sandbox(client: AsyncClient, spec: JobSpec) -> None:
    needs = spec.requirements
    worker_type = select_worker_type(spec.runtime, needs.isolation, needs.vm_mode)
    if needs.isolation is Isolation.MINIMAL or needs.app or worker_type is WorkerType.MICROVM:
        return
    try:
        workers = await client.workers()
    except BlixardError:  # The token may lack read access, and the schedule is already stored.
        return
    offers = [worker.offer for worker in workers if worker.state is SessionState.ONLINE and worker.offer.app is None]
    if any(needs.isolation in offer.capabilities.get(worker_type, ()) for offer in offers):
        return
    if obstacle := next((offer.labels[NO_SANDBOX] for offer in offers if NO_SANDBOX in offer.labels), None):
        note(f"the schedule's jobs will stay pending, because no connected worker can create sandboxes: {obstacle}")
        if worker_type is WorkerType.PROCESS and spec.image is None:
            note("hint: for trusted code, repeat the command with `--replace --isolation minimal`")
