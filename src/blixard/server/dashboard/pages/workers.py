"""Workers: which jobs they accept, and how busy they are."""

from __future__ import annotations

from blixard.domain.rules.namespaces import is_default
from blixard.domain.rules.placement import SHARED
from blixard.domain.state_machine import LEASED
from blixard.execution.vm.service import list_machines
from blixard.protocol import routes
from blixard.protocol.workers import WorkerView
from blixard.server.api.http.response import Response
from blixard.server.dashboard.page_request import PageRequest

MAX_RUNNING = 500


async def show(request: PageRequest) -> Response:
    workers = await request.call(routes.WORKERS)
    directory = request.context.vm_directory
    machines = await list_machines(directory) if directory is not None and request.can(routes.METRICS) else []
    running = await request.call(routes.JOBS, query=routes.JobsQuery(state=LEASED, limit=MAX_RUNNING))
    return request.render(
        "workers.html",
        workers=workers,
        running={worker.name: [job for job in running.jobs if job.worker == worker.name] for worker in workers},
        machines=[vm for vm in machines if vm.namespace in {"", request.access.namespace}],
        changeable={worker.session for worker in workers if _may_change(request, worker)},
    )


def _may_change(request: PageRequest, worker: WorkerView) -> bool:
    """A shared worker is listed in every namespace, but belongs to the default one."""
    is_own = SHARED not in worker.offer.labels or is_default(request.access.namespace)
    return is_own and request.can(routes.CORDON_WORKER)


async def cordon(request: PageRequest) -> Response:
    worker = await request.call(routes.CORDON_WORKER, session=request.parameters["session"])
    return request.redirect("workers", f"{worker.name} will not accept new jobs until you uncordon it.")


async def uncordon(request: PageRequest) -> Response:
    worker = await request.call(routes.UNCORDON_WORKER, session=request.parameters["session"])
    return request.redirect("workers", f"{worker.name} is accepting jobs again.")


async def drain(request: PageRequest) -> Response:
    worker = await request.call(routes.DRAIN_WORKER, session=request.parameters["session"])
    return request.redirect("workers", f"{worker.name} will finish its running jobs and then exit.")
