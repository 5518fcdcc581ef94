"""Lets an agent wait for an external event, such as an approval, which arrives as a signal to its job."""

from __future__ import annotations

import dataclasses
import datetime as dt
import re
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from pydantic import JsonValue, TypeAdapter
from pydantic_ai import DeferredToolResults, ToolReturn
from pydantic_ai.durable_exec import ExternalEventError, ExternalEventWaiter
from pydantic_core import PydanticSerializationError, to_jsonable_python

from blixard.domain.payload import Encoding
from blixard.domain.step import StepKind
from blixard.errors import InvalidRequest, WaitTimedOut
from blixard.job.current import current_job
from blixard.job.fingerprints import Fingerprint
from blixard.pydantic_ai.attempt import get_attempt
from blixard.sdk.connection import shared_client
from blixard.sdk.handle import JobHandle

if TYPE_CHECKING:
    from blixard.client.blocking import Client

_TOKEN = re.compile(r"(?P<job>.+):(?P<signal>answer-[0-9a-f]{16})")


@dataclasses.dataclass(frozen=True)
class SignalWaiter(ExternalEventWaiter):
    agent: str
    run_key: str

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
        answer: JsonValue = await attempt.step(f"{self.agent}: ask for {name}", key, lambda: ask(f"{job.id}:{signal}"))

        async def receive() -> JsonValue:
            received: tuple[str, JsonValue] = await job.wait_for_any_async(signal, timeout=timeout)
            return received[1]

        try:
            return await attempt.wait(StepKind.WAIT, signal, receive) if answer is None else answer
        except WaitTimedOut as error:
            raise ExternalEventError(f"no answer arrived within {timeout}") from error


def resolve_external_event(token: str, payload: object, *, client: Client | None = None) -> None:
    """Answer the wait whose handler received ``token``, from any process. Only the first answer counts.

    For ``HandleDeferredToolCalls``, the payload is a ``DeferredToolResults`` or its JSON form. ``client`` defaults to
    the configured server and namespace. The call blocks until the answer is stored.

    Raises ``InvalidRequest`` for an invalid token or payload, and ``InvalidTransition`` if the job has finished.
    """
    parts = _TOKEN.fullmatch(token)
    if parts is None:
        hint = "pass the token that the agent's handler received inside a job"
        raise InvalidRequest(f"invalid token {token!r:.100}", field="token", hint=hint)
    try:
        value = _to_json(payload)
    except PydanticSerializationError as error:
        raise InvalidRequest(f"the payload cannot be converted to JSON: {error}", field="payload") from error
    handle: JobHandle[object] = JobHandle(client or shared_client(), parts["job"], Encoding.JSON)
    handle.signal(parts["signal"], value, key=parts["signal"])


def _to_json(payload: object) -> object:
    if not isinstance(payload, DeferredToolResults):
        return to_jsonable_python(payload, by_alias=True)
    # A plain dictionary with the key "kind" could be read back as one of Pydantic AI's own result types.
    calls = {call: ToolReturn(value) if isinstance(value, dict) else value for call, value in payload.calls.items()}
    results = dataclasses.replace(payload, calls=calls)
    return TypeAdapter(DeferredToolResults).dump_python(results, mode="json", by_alias=True)
