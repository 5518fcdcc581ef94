"""Runs operations on an in-process control plane, with the same validation as a server."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, TypeVar

import msgspec

from blixard.client.links.link import EventCursor, Link, Request
from blixard.core.operations.operation import Call, N, check_parameter
from blixard.core.operations.table import find_operation
from blixard.core.services.control_plane import ControlPlane
from blixard.domain.job import NewJob
from blixard.domain.requirements import WITHOUT_SANDBOX, WorkerType, select_worker_type
from blixard.domain.rules.limits import MAX_WAIT_SECONDS
from blixard.errors import InvalidRequest, NotSupportedHere
from blixard.protocol.events import EVENT_STREAM, EventFilter, StreamEvent
from blixard.protocol.jobs import GraphRequest, SubmitRequest, WhyView
from blixard.protocol.route import Route
from blixard.protocol.transport.decoding import round_trip_request
from blixard.protocol.troubles import KEY_MISSING
lazy from blixard.protocol.transport.port_streams import ClientStream, relay

CAPABILITY_CHECK_SECONDS = 2.0
"""Delay before checking whether this client's worker can run the job at all, since no other worker would."""
EVENT_WAIT_SECONDS = 15.0
R = TypeVar("R")
_read_json = msgspec.json.Decoder(msgspec.Raw).decode


class JobSupervisor(Protocol):
    """Keeps jobs running while a client waits for them."""

    async def supervise(self, waiting: Coroutine[None, None, R], ids: Sequence[str]) -> R:
        """Await ``waiting``, which waits for these jobs or batches."""
        ...


class LocalCall(Call[Any], frozen=True):  # The body type varies by operation.
    link: LocalLink

    @property
    def submitter(self) -> str:
        return self.link.submitter()

    @property
    def is_served(self) -> bool:
        return False

    async def wait_for(
        self, ids: Sequence[str], poll: Callable[[float], Coroutine[None, None, N]], seconds: float
    ) -> N:
        return await self.link.wait_for(ids, poll, seconds)


class LocalLink(Link):
    """A ``Link`` to an in-process control plane, which the caller opens and closes.

    - ``submitter`` returns the id of the submitter whose worker runs new jobs; empty means any worker.
    - ``supervisor`` runs the jobs during every call that has to wait. If it is None, other workers run them.
    - ``missing_for_vms`` returns why this host cannot run virtual machines.
    """

    max_poll_timeout = MAX_WAIT_SECONDS

    def __init__(
        self,
        plane: ControlPlane,
        namespace: str,
        *,
        submitter: Callable[[], str] = lambda: "",
        supervisor: JobSupervisor | None = None,
        missing_for_vms: Callable[[], str] = lambda: "",
    ) -> None:
        self.submitter = submitter
        self._plane = plane
        self._namespace = namespace
        self._supervisor = supervisor
        self._missing_for_vms = missing_for_vms

    async def open(self) -> None:
        """Do nothing: the owner opens the control plane."""

    async def close(self) -> None:
        """Do nothing: the owner closes the control plane."""

    async def send(self, request: Request[R]) -> R:
        """Run the operation. No retries are needed, since a response cannot be lost in-process."""
        request.route.check_namespace(self._namespace)
        for name, value in request.parameters.items():
            check_parameter(name, value)
        query = request.route.query() if request.query is None else round_trip_request(request.query)
        received = self._round_trip(request.route, request.body) if isinstance(request.body, msgspec.Struct) else None
        call = LocalCall(self._plane, self._namespace, request.parameters, received, query, self)
        reply: R = await find_operation(request.route).serve(call)
        return reply

    def _round_trip(self, route: Route[Any, Any], body: msgspec.Struct) -> msgspec.Struct:
        for submission in _get_submissions(body):
            _check_arguments(submission.jobs)
        received = round_trip_request(body, as_msgpack=route.has_msgpack)
        for submission in _get_submissions(received):
            self._check_vm_support(submission)
        return received

    def _check_vm_support(self, request: SubmitRequest) -> None:
        """Raise ``NotSupportedHere`` for VM jobs if this host cannot run them, since no other host would."""
        needs = request.spec.requirements
        if select_worker_type(request.spec.runtime, needs.isolation, needs.vm_mode) is not WorkerType.MICROVM:
            return
        if reason := self._missing_for_vms():
            raise NotSupportedHere(
                f"isolation {needs.isolation} in a virtual machine is not available on this host: {reason}",
                hint="run `blixard doctor` to see what this host supports",
            )

    async def put_blob(self, content: bytes | Path) -> str:
        await self._plane.disk.check()
        return await self._plane.uploads.put(self._namespace, content, is_input=True)

    async def put_blobs(self, blobs: Mapping[str, bytes]) -> None:
        await self._plane.disk.check()
        await self._plane.blob_access.put_many(self._namespace, blobs)

    async def read_blob(self, digest: str) -> AsyncIterator[bytes]:
        async for chunk in self._plane.blobs.read(digest):
            yield chunk

    async def connect_port(self, client: ClientStream, sandbox: str, port: int) -> None:
        async with self._plane.sandboxes.connect_port(self._namespace, sandbox, port) as connected:
            await relay(client, connected)

    async def events(self, cursor: EventCursor, where: EventFilter, *, follow: bool) -> AsyncIterator[StreamEvent]:
        EVENT_STREAM.check_namespace(self._namespace)
        service = self._plane.events
        position = cursor.after = await service.start_position(self._namespace, where, cursor.after, follow=follow)
        while True:
            page = await service.next_page(self._namespace, where, position, wait=EVENT_WAIT_SECONDS if follow else 0.0)
            for event in page.events:
                yield event
                cursor.after = event.seq
            if not page.events:
                await service.check_retained(position)
            position = cursor.after = page.position
            if not follow and not page.more:
                return

    async def wait_for(
        self, ids: Sequence[str], poll: Callable[[float], Coroutine[None, None, N]], seconds: float
    ) -> N:
        """Poll once, and if nothing has changed, wait while ``supervisor`` runs these jobs or batches.

        Raises ``StorePaused``, or ``NotSupportedHere`` if only this host could run the first of them, and it cannot.
        """
        found = await poll(min(seconds, 0.0))
        if found.has_news or seconds <= 0:
            return found
        await self._plane.hold.refuse("no job can run")
        seconds = min(seconds, MAX_WAIT_SECONDS)
        if self._supervisor is None:
            return await poll(seconds)
        step = CAPABILITY_CHECK_SECONDS
        while True:
            found = await self._supervisor.supervise(poll(min(seconds, step)), ids)
            seconds -= step
            if found.has_news:
                return found
            if seconds > 0 and (job_id := await self._plane.queries.find_first(self._namespace, ids)) is not None:
                view = await self._plane.queries.why(self._namespace, job_id)
                _check_runnable(view)
                await self._check_key(view)
            # Check this even after a short wait, which the caller may repeat forever.
            if reason := await self._plane.queries.explain_missing_sandbox(self._namespace, ids):
                raise NotSupportedHere(f"{ids[0]} cannot run here: {reason.text}", hint=reason.unblock)
            if seconds <= 0:
                return found
            step *= 2  # On a busy host, the worker may not have reported its capabilities yet.

    async def _check_key(self, view: WhyView) -> None:
        """End a wait for a missing key, since no server reports it to an operator."""
        reason = next((reason for reason in view.reasons if reason.code == KEY_MISSING), None)
        if reason is None:
            return
        await self._plane.check_directory()  # The key may be back since the job's last attempt.
        if any(alert.code == KEY_MISSING for alert in self._plane.guard_alerts.list_active()):
            raise NotSupportedHere(f"job {view.id} cannot run here: {reason.text}", hint=reason.unblock)


def _get_submissions(body: msgspec.Struct) -> Sequence[SubmitRequest]:
    if isinstance(body, GraphRequest):
        return body.requests
    return (body,) if isinstance(body, SubmitRequest) else ()


def _check_arguments(jobs: Sequence[NewJob]) -> None:
    """Check that the arguments are valid JSON. They are embedded verbatim, so other text could alter the request."""
    for index, job in enumerate(jobs):
        try:
            _read_json(bytes(job.arguments).decode())
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise InvalidRequest(f"the arguments are not JSON: {error}", field=f"jobs[{index}].arguments") from None


def _check_runnable(view: WhyView) -> None:
    if not any(reason.code == "no_fitting_worker" for reason in view.reasons):
        return
    unfit = "; ".join(reason.text for reason in view.reasons if reason.code == "worker_unfit")
    hint = next(reason.unblock for reason in view.reasons if reason.code == "no_fitting_worker")
    if WITHOUT_SANDBOX not in hint:
        hint = (
            "run `blixard doctor` to see what this host or container lacks; change the job's requirements; or submit "
            "it to a server"
        )
    raise NotSupportedHere(f"job {view.id} cannot run here: {unfit or view.summary}", hint=hint)
