"""Lets an agent wait for an external event, such as an approval, which arrives as a signal to its job."""

from __future__ import annotations

import dataclasses
import datetime as dt
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, cast  # An agent's dependencies may have any type.

from pydantic import JsonValue, TypeAdapter, ValidationError
from pydantic_ai import DeferredToolRequests, DeferredToolResults, RunContext, ToolDenied, ToolFailed, ToolReturn
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering, HandleDeferredToolCalls
from pydantic_ai.durable_exec import ExternalEventError, ExternalEventWaiter
from pydantic_core import PydanticSerializationError, to_jsonable_python

from blixard.agents.approvals import Request, read_answer, receive_answers, send_answer, wait_for_signal
from blixard.agents.attempt import get_attempt
from blixard.agents.pending import add_pending
from blixard.agents.runs import RUN_ID_HINT, AmbiguousRun
from blixard.errors import InvalidRequest, WaitTimedOut
from blixard.job.current import current_job
from blixard.job.fingerprints import Fingerprint

if TYPE_CHECKING:
    from blixard.client.blocking import Client

_TOKEN = re.compile(r"(?P<job>.+):(?P<signal>answer-[0-9a-f]{16})(?P<calls>-[0-9a-f]{8})?")
_RESULTS = TypeAdapter(DeferredToolResults)
_PENDING_CALLS: ContextVar[DeferredToolRequests | None] = ContextVar("blixard calls of the next wait", default=None)


def list_waiting_handlers(root: AbstractCapability[Any]) -> list[AbstractCapability[Any]]:
    """Return the handlers of deferred calls that take a token. Only those have a position."""
    leaves: list[AbstractCapability[Any]] = []
    root.apply(leaves.append)
    return [leaf for leaf in leaves if isinstance(leaf, HandleDeferredToolCalls) and leaf.get_ordering()]


@dataclasses.dataclass
class RequestsObserver(AbstractCapability[Any]):
    """Runs just before a handler that waits, to learn what it asks. Pydantic AI does not tell the waiter."""

    handlers: Sequence[AbstractCapability[Any]]

    def get_ordering(self) -> CapabilityOrdering:
        return CapabilityOrdering(position="innermost", wraps=self.handlers)

    async def handle_deferred_tool_calls(self, ctx: RunContext[Any], *, requests: DeferredToolRequests) -> None:
        del ctx
        _PENDING_CALLS.set(requests)


def _digest_calls(approvals: Iterable[str], calls: Iterable[str]) -> str:
    return f"-{Fingerprint((set(approvals), set(calls))).digest[:8]}"


@dataclasses.dataclass(frozen=True)
class SignalWaiter(ExternalEventWaiter):
    agent: str
    run_key: str
    caller: str | None
    """What must be equal in a replay, if another task's run could have taken over this one's steps."""

    async def wait(
        self,
        name: str,
        *,
        ask: Callable[[str], Awaitable[JsonValue]],
        timeout: dt.timedelta | None,  # noqa: ASYNC109 -- it is durable
    ) -> JsonValue:
        job = current_job()
        attempt = get_attempt()
        attempt.counts[self.run_key, name] += 1
        key = self.run_key, name, attempt.counts[self.run_key, name]
        # The token is derived, not drawn, so it stays valid if a crash repeats the call of `ask`.
        signal = f"answer-{Fingerprint(key).digest[:16]}"
        pending = _PENDING_CALLS.get()
        _PENDING_CALLS.set(None)
        requests = {} if pending is None else _list_requests(key, pending)
        token = f"{job.id}:{signal}"
        if pending is not None:
            token += _digest_calls(
                *([call.tool_call_id for call in each] for each in (pending.approvals, pending.calls))
            )

        async def send() -> object:
            answer = await ask(token)
            entries = [request.describe() for request in requests.values()]
            is_listed = answer is None and bool(entries) and add_pending(entries)
            return {"caller": self.caller, "answer": answer, "is_listed": is_listed}

        asked = await attempt.step(f"{self.agent}: ask for {name}", key, send)
        if asked["caller"] != self.caller:
            message = f"a run of {self.agent!r} with other deps or in another task has asked for this answer"
            raise AmbiguousRun(message, field="run_id", hint=RUN_ID_HINT)
        answer: JsonValue = asked["answer"]
        if answer is None:  # A wait that release 0.9 has begun accepts only its token.
            answer = await _receive(signal, requests if asked.get("is_listed") else {}, timeout)
        return answer


def _list_requests(key: object, pending: DeferredToolRequests) -> dict[str, Request]:
    return {
        call.tool_call_id: Request(
            (key, call.tool_call_id), {"tool": call.tool_name, "arguments": call.args_as_dict()}, is_decision
        )
        for calls, is_decision in ((pending.approvals, True), (pending.calls, False))
        for call in calls
    }


async def _receive(signal: str, requests: dict[str, Request], timeout: dt.timedelta | None) -> JsonValue:  # noqa: ASYNC109 -- it is durable
    """Wait for the answer to a token, or for one to each of its calls. A call keeps the first that it gets."""
    received: dict[str, Any] = {}
    silence = f"no answer arrived within {timeout}"
    try:
        if requests:
            await receive_answers(list(requests.values()), received, partial(wait_for_signal, timeout=timeout), signal)
        else:
            _, received[signal] = await wait_for_signal([signal], timeout)
    except WaitTimedOut as error:
        if not received:
            raise ExternalEventError(silence) from error
    if received.keys() == {signal}:
        return cast("JsonValue", received[signal])
    results = _RESULTS.validate_python(received.get(signal, {}))
    for call, request in requests.items():
        if request.signal not in received and request.is_decision:
            results.approvals.setdefault(call, ToolDenied(silence))
        elif request.signal not in received:
            results.calls.setdefault(call, ToolFailed(silence))
        elif request.is_decision:
            approved, message = read_answer(request, received[request.signal])
            results.approvals[call] = ToolDenied(message) if message and not approved else approved
        else:
            results.calls[call] = ToolReturn(received[request.signal])
    return cast("JsonValue", _RESULTS.dump_python(results, mode="json", by_alias=True))


def resolve_external_event(token: str, payload: object, *, client: Client | None = None) -> None:
    """Answer the wait whose handler received ``token``, from any process. Only the first valid answer counts.

    For ``HandleDeferredToolCalls``, the payload is a ``DeferredToolResults`` or its JSON form, and must decide on
    exactly the calls that the handler received. ``client`` defaults to the configured server and namespace. The call
    blocks until the answer is stored.

    Raises ``InvalidRequest`` for an invalid token or payload, which leaves the wait open, and ``InvalidTransition`` if
    the job has finished.
    """
    parts = _TOKEN.fullmatch(token)
    if parts is None:
        hint = "pass the token that the agent's handler received inside a job"
        raise InvalidRequest(f"invalid token {token!r:.100}", field="token", hint=hint)
    try:
        value = _to_json(payload)
    except PydanticSerializationError as error:
        raise InvalidRequest(f"the payload cannot be converted to JSON: {error}", field="payload") from error
    if parts["calls"]:
        _check_decision(value, parts["calls"])
    send_answer(parts["job"], parts["signal"], value, client)


def _check_decision(value: object, pending_calls: str) -> None:
    """Refuse an answer that would fail the job in every attempt."""
    hint = 'pass {"approvals": {ID: True or False}, "calls": {ID: result}} with the tool_call_id of each request'
    try:
        results = _RESULTS.validate_python(value)
    except ValidationError as error:
        raise InvalidRequest(f"the answer is malformed: {error}", field="payload", hint=hint) from error
    decided = {*results.approvals, *results.calls}
    annotated = {*results.metadata, *results.answered_by}
    if _digest_calls(results.approvals, results.calls) != pending_calls or not annotated <= decided:
        message = f"the answer must name exactly the calls of its token, but names {sorted(decided | annotated)!r:.300}"
        raise InvalidRequest(message, field="payload", hint=hint)


def _to_json(payload: object) -> object:
    if not isinstance(payload, DeferredToolResults):
        return to_jsonable_python(payload, by_alias=True)
    # A plain dictionary with the key "kind" could be read back as one of Pydantic AI's own result types.
    calls = {call: ToolReturn(value) if isinstance(value, dict) else value for call, value in payload.calls.items()}
    results = dataclasses.replace(payload, calls=calls)
    return _RESULTS.dump_python(results, mode="json", by_alias=True)
