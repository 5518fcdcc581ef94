"""Dispatch calls from running jobs to their handlers. A handler commits its effect before it replies."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TypeVar

import msgspec

from blixard.domain.lease import AttemptRef
from blixard.errors import InvalidRequest
from blixard.protocol.workers import JobCallRequest

T = TypeVar("T")


class LeasedCall(msgspec.Struct, frozen=True, kw_only=True):
    """A call from an attempt whose lease ``session`` held when the call arrived.

    ``number`` is the call's sequence number, which a retry reuses. Statements that write for the call check the
    session, job and attempt again, so a stale attempt changes nothing.
    """

    session: str
    ref: AttemptRef
    number: int
    payload: msgspec.Raw
    blob: str | None = None


CallHandler = Callable[[LeasedCall], Awaitable[bytes]]
"""Returns a JSON reply, or raises a ``BlixardError`` that is passed to the job. Must be idempotent."""
CallHandlers = Mapping[str, CallHandler]


def decode_payload(payload: msgspec.Raw, kind: type[T]) -> T:
    """Decode an untrusted payload. Raises ``InvalidRequest``."""
    try:
        return msgspec.json.decode(bytes(payload).decode(), type=kind)  # msgspec does not validate raw fields.
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidRequest(f"invalid call payload: {error}", field="payload") from error


class JobCallService:
    """Passes each call to the handler of its kind. The control plane registers the handlers."""

    def __init__(self, handlers: CallHandlers) -> None:
        self._handlers = handlers

    async def dispatch(self, session: str, request: JobCallRequest) -> bytes:
        """Return the handler's reply. Raises ``InvalidRequest`` for an unknown kind, or the handler's error."""
        handler = self._handlers.get(request.kind)
        if handler is None:
            known = ", ".join(sorted(self._handlers)) or "none"
            raise InvalidRequest(f"unknown call kind {request.kind!r}; choose from {known}", field="kind")
        call = LeasedCall(
            session=session, ref=request.ref, number=request.number, payload=request.payload, blob=request.blob
        )
        return await handler(call)
