"""Build a worker from a set of backends."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from blixard.domain.clock import Clock
from blixard.domain.requirements import Isolation, WorkerType
from blixard.errors import NotSupportedHere
from blixard.execution.backends.contract import ExecutionBackend
from blixard.execution.worker.attempt_table import BackendTable
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.execution.worker.home import WorkerHome
from blixard.execution.worker.options import WorkerOptions
from blixard.execution.worker.worker import MicroVmWorker, ProcessWorker, WasmWorker, Worker


def assemble_worker(
    gateway: WorkerGateway,
    home: WorkerHome,
    backends: dict[WorkerType, dict[Isolation, ExecutionBackend]],
    options: WorkerOptions,
    clock: Clock,
) -> Worker:
    """Return the specialized worker for a single worker type, or a generic ``Worker`` for several."""
    if set(backends) == {WorkerType.PROCESS}:
        by_isolation = backends[WorkerType.PROCESS]
        return ProcessWorker(
            gateway,
            minimal=by_isolation[Isolation.MINIMAL],
            standard=by_isolation[Isolation.STANDARD],
            options=options,
            clock=clock,
            home=home,
        )
    if set(backends) == {WorkerType.WASM}:
        wasm = backends[WorkerType.WASM][Isolation.MINIMAL]
        return WasmWorker(gateway, wasm=wasm, options=options, clock=clock, home=home)
    if set(backends) == {WorkerType.MICROVM}:
        vm = backends[WorkerType.MICROVM][Isolation.MAXIMUM]
        return MicroVmWorker(gateway, vm=vm, options=options, clock=clock, home=home)
    table: BackendTable = {
        (type_, isolation): backend
        for type_, by_isolation in backends.items()
        for isolation, backend in by_isolation.items()
    }
    return Worker(gateway, table, options, clock, home)


def probe_backends(backends: dict[WorkerType, dict[Isolation, ExecutionBackend]]) -> None:
    """Let all backends check the host concurrently. Each check may start an interpreter, and its result is cached."""
    distinct = dict.fromkeys(backend for by_isolation in backends.values() for backend in by_isolation.values())
    with ThreadPoolExecutor(len(distinct)) as pool:
        list(pool.map(lambda backend: backend.info(), distinct))


def check_required(isolation: Isolation, backends: dict[WorkerType, dict[Isolation, ExecutionBackend]]) -> None:
    """Raise ``NotSupportedHere`` unless the level works. Service VMs count as standard only on a VM worker."""
    found = {type_: levels[isolation].info() for type_, levels in backends.items() if isolation in levels}
    if len(found) > 1:
        found.pop(WorkerType.MICROVM, None)
    reasons = [info.missing[isolation] for info in found.values() if isolation not in info.isolations]
    if reasons or not found:
        cause, _, fix = (reasons[0] if reasons else "worker.types excludes it").partition("; ")
        raise NotSupportedHere(f"the required isolation {isolation} is unavailable: {cause}", hint=fix or None)


def check_usable(worker_type: WorkerType, backends: dict[Isolation, ExecutionBackend]) -> None:
    if any(isolation in backend.info().isolations for isolation, backend in backends.items()):
        return
    missing = sorted({text for b in backends.values() for text in b.info().missing.values()})
    raise NotSupportedHere(
        f"worker.types includes {worker_type}, which this host cannot run: {'; '.join(missing) or 'unknown reason'}",
        hint="run `blixard doctor` to see what is missing, or remove this type to run the others",
    )
