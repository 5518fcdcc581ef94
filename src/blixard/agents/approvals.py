"""Requests that suspend a job until somebody answers them. Each answer is a signal with a name of its own."""

from __future__ import annotations

import asyncio
import datetime as dt
import inspect
import re
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple  # Answers are arbitrary JSON.

import msgspec

from blixard.agents.attempt import get_attempt, make_step_name
from blixard.agents.pending import REQUESTS_KEY, add_pending, remove_pending
from blixard.domain.payload import Encoding
from blixard.domain.rules.limits import MAX_SIGNAL_NAMES
from blixard.errors import InvalidRequest, WaitTimedOut
from blixard.job.calls import run_blocking
from blixard.job.current import current_job
from blixard.job.fingerprints import Fingerprint
from blixard.job.steps import JobSuspended
from blixard.sdk.connection import current_workflow, shared_client
from blixard.sdk.handle import JobHandle

if TYPE_CHECKING:
    from blixard.client.blocking import Client

Timeout = float | dt.timedelta | None
Listener = Callable[[dict[str, Any]], object]
_ID = re.compile(r"(?P<job>.+):(?P<signal>(?P<kind>approval|request)-[0-9a-f]{16})")
_DECISION_HINT = 'pass True, False or {"approved": False, "message": "the reason"}'


class Request(NamedTuple):
    """``key`` is unique in the job, and equal in every attempt. ``value`` is the JSON that a reviewer sees."""

    key: object
    value: object
    is_decision: bool = False

    @property
    def signal(self) -> str:
        """It is derived, not drawn, so an ID stays valid if a crash repeats the step that has announced it."""
        return f"{'approval' if self.is_decision else 'request'}-{Fingerprint(self.key).digest[:16]}"

    def describe(self) -> dict[str, Any]:
        return {"id": f"{current_job().id}:{self.signal}", "value": self.value}


class Decision(NamedTuple):
    approved: bool
    message: str | None = None


class _DecisionForm(msgspec.Struct, forbid_unknown_fields=True):
    approved: bool
    message: str | None = None


def list_requests(job: JobHandle[Any]) -> list[dict[str, Any]]:
    """Return the ``id`` and ``value`` of each request that a job's agents are waiting for, oldest first."""
    return [] if job.state().is_terminal else job.published(REQUESTS_KEY) or []


def answer(request_id: str, value: object, *, client: Client | None = None) -> None:
    """Answer an agent's request, from any process. Only the first valid answer counts.

    The approval of a tool takes ``True``, ``False`` or ``{"approved": False, "message": "the reason"}``. Other requests
    take any JSON. ``client`` defaults to the configured server and namespace. The call blocks until it is stored.

    Raises ``InvalidRequest`` for an invalid ID or value, which leaves the request open, and ``InvalidTransition`` if
    the job has finished.
    """
    parts = _ID.fullmatch(request_id) if isinstance(request_id, str) else None
    if parts is None:
        hint = "pass the id of an item of list_requests(job)"
        raise InvalidRequest(f"invalid request ID {request_id!r:.100}", field="request_id", hint=hint)
    if parts["kind"] == "approval" and _parse_decision(value) is None:
        raise InvalidRequest(f"an approval cannot be answered with {value!r:.100}", field="value", hint=_DECISION_HINT)
    send_answer(parts["job"], parts["signal"], value, client)


def send_answer(job_id: str, signal: str, value: object, client: Client | None) -> None:
    handle: JobHandle[object] = JobHandle(client or shared_client(), job_id, Encoding.JSON)
    handle.signal(signal, value, key=signal)


def _parse_decision(value: object) -> Decision | None:
    try:
        form = msgspec.convert(value, bool | _DecisionForm)
    except msgspec.ValidationError:
        return None
    return Decision(form) if isinstance(form, bool) else Decision(form.approved, form.message)


def read_answer(request: Request, value: object) -> Any:
    """Return what an adapter acts on. A signal that was sent without ``answer`` may be malformed, and then denies."""
    if not request.is_decision:
        return value
    return _parse_decision(value) or Decision(approved=False, message="the answer was malformed")


def announce(requests: Sequence[Request]) -> list[dict[str, Any]]:
    """List requests as pending, and return their entries. Call it inside a step, which a replay skips."""
    entries = [request.describe() for request in requests]
    add_pending(entries)
    return entries


async def receive_answers(
    requests: Sequence[Request],
    received: dict[str, Any],
    wait: Callable[[list[str]], Awaitable[tuple[str, Any]]],
    final: str | None = None,
) -> None:
    """Fill ``received`` by signal, until each request has an answer or the signal ``final`` arrives."""
    waiting = {request.signal: request.describe() for request in requests}
    try:
        while waiting:
            signal, value = await wait([*filter(None, [final]), *waiting][:MAX_SIGNAL_NAMES])
            received[signal] = value
            remove_pending([waiting.pop(each) for each in (list(waiting) if signal == final else [signal])])
    except (WaitTimedOut, JobSuspended, asyncio.CancelledError) as error:
        # The suspension of an ordinary job cancels its other tasks, whose waits stay open.
        is_cancelled = isinstance(error, asyncio.CancelledError) and current_workflow() is not None
        if is_cancelled or isinstance(error, WaitTimedOut):
            remove_pending(list(waiting.values()))
        else:  # A retry reopens a wait that has timed out, but skips the step that listed it.
            add_pending(list(waiting.values()))
        raise


async def _collect(
    requests: Sequence[Request],
    timeout: Timeout,  # noqa: ASYNC109 -- it is durable
    wait: Callable[[list[str]], Awaitable[tuple[str, Any]]],
) -> list[Any]:
    received: dict[str, Any] = {}
    try:
        await receive_answers(requests, received, wait)
    except WaitTimedOut:
        if not all(request.is_decision or request.signal in received for request in requests):
            raise
    period = timeout if isinstance(timeout, dt.timedelta) else dt.timedelta(seconds=timeout or 0)
    denial = {"approved": False, "message": f"no answer arrived within {period}"}
    return [read_answer(request, received.get(request.signal, denial)) for request in requests]


def wait_for_answers(
    label: str, requests: Sequence[Request], *, timeout: Timeout = None, on_request: Listener | None = None
) -> list[Any]:
    """Suspend the job until each request is answered, and return the answers, with a ``Decision`` for each decision.

    ``on_request`` gets each request once. If no answer arrives for ``timeout``, the remaining decisions are denied,
    and any other request raises ``WaitTimedOut``.
    """
    job, key = current_job(), [request.key for request in requests]

    def ask(_key: object) -> None:
        for entry in announce(requests):
            if on_request is not None and inspect.iscoroutine(result := on_request(entry)):
                result.close()
                raise InvalidRequest("on_request must not be async in a synchronous run", field="on_request")

    async def wait(signals: list[str]) -> tuple[str, Any]:
        return job.wait_for_any(*signals, timeout=timeout)

    job.step(make_step_name(label, key), ask, key)
    return run_blocking(_collect(requests, timeout, wait))


async def wait_for_answers_async(
    label: str,
    requests: Sequence[Request],
    *,
    timeout: Timeout = None,  # noqa: ASYNC109 -- it is durable
    on_request: Listener | None = None,
) -> list[Any]:
    """Like ``wait_for_answers``, but the job's other runs may finish their steps first."""

    async def ask() -> None:
        for entry in announce(requests):
            if on_request is not None and inspect.isawaitable(result := on_request(entry)):
                await result

    await get_attempt().step(label, [request.key for request in requests], ask)
    return await _collect(requests, timeout, lambda signals: wait_for_signal(signals, timeout))


async def wait_for_signal(signals: list[str], timeout: Timeout) -> tuple[str, Any]:  # noqa: ASYNC109 -- it is durable
    return await get_attempt().wait(lambda: current_job().wait_for_any_async(*signals, timeout=timeout))
