"""The fast path for single-job submissions, handled inline in ``data_received`` without creating a task.

A client that submits jobs one at a time repeats the same request head and spec, so both are matched by their bytes.
Authorization and validation use the same functions as other requests. If either fails or would block, the request falls
back to the regular path.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Coroutine, Sequence
from typing import Any, TypeVar

import msgspec

from blixard.domain.job import NewJob
from blixard.errors import BlixardError
from blixard.protocol.jobs import SubmitReply
from blixard.protocol.jobs.routes import SUBMIT
from blixard.protocol.routes import JSON
from blixard.server.api.auth.access import Access
from blixard.server.api.auth.caller import Caller
from blixard.server.api.http.asgi import HeaderScope
from blixard.server.api.http.response import Header, json_response, serialize_response
from blixard.server.api.operation import ApiContext, common_headers

R = TypeVar("R")
PATH = SUBMIT.url().encode()
_IS_JSON = (b"content-type", JSON.encode())
_ID, _REQUEST_ID = "job_" + "i" * 26, "r" * 16
"""Placeholders for the job id and request id in the response template."""


class SubmissionHead(msgspec.Struct):
    """A cached submission head. ``length`` is the length of the body."""

    headers: list[Header]
    length: int
    access: Access | None = None
    """The cached permissions; set only if the client needed no token."""


class _SimpleJob(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """The subset of ``NewJob`` that the fast path accepts."""

    id: str
    arguments: msgspec.Raw


class _SimpleSubmission(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """A ``SubmitRequest`` with a single job and an undecoded spec."""

    spec: msgspec.Raw
    jobs: tuple[_SimpleJob]


_decode = msgspec.json.Decoder(_SimpleSubmission).decode


class SubmissionFastPath:
    """The fast path of one listening socket. ``trusted`` marks the Unix socket."""

    def __init__(self, context: ApiContext, *, trusted: bool) -> None:
        self._metrics = context.metrics
        self._authenticator = context.authenticator
        self._submissions = context.plane.submissions
        self._trusted = trusted
        self._last: Caller | None = None
        """The client that submitted most recently."""
        self._date: Sequence[Header] | None = None
        self._template = b"", b"", b""
        """The response template, split at its two ids."""

    def handle(self, head: SubmissionHead, body: bytes, caller: Caller, date: Sequence[Header]) -> bytes | None:
        """Store a submission and return the serialized response, or None to fall back to the regular path.

        Interleaved submissions from several clients always fall back, so that they can share commits.
        """
        if self._last is not caller:
            self._last = caller
            return None
        begin = time.perf_counter()
        try:
            submission = _decode(body)
        except (msgspec.MsgspecError, RecursionError):
            return None  # the regular path reports the error
        if not body.isascii():  # msgspec does not validate the UTF-8 of Raw values
            return None
        (job,) = submission.jobs
        access = head.access
        if access is None or not (self._trusted or self._authenticator.is_open()):
            access = self._authorize(head, caller)
        if access is None or len(job.id) != len(_ID):
            return None
        spec, new = bytes(submission.spec), NewJob(id=job.id, arguments=job.arguments)
        if not _run_sync(self._submissions.try_submit_fast(access.namespace, spec, new, access.actor)):
            return None
        if date is not self._date:
            self._build_template(date)
        # Update the metrics after the response is sent, to keep latency low.
        asyncio.get_running_loop().call_soon(
            self._metrics.count_request, SUBMIT.name, SUBMIT.status, time.perf_counter() - begin
        )
        first, second, third = self._template
        return b"".join((first, os.urandom(8).hex().encode(), second, job.id.encode(), third))

    def _authorize(self, head: SubmissionHead, caller: Caller) -> Access | None:
        """Authorize the request synchronously. Return None if it must take the regular path."""
        if _IS_JSON not in head.headers or any(name == b"x-request-id" for name, _ in head.headers):
            return None
        scope: HeaderScope = {"headers": head.headers}
        access = _run_sync(self._authenticator.admit(scope, SUBMIT, caller, trusted=self._trusted))
        head.access = access if access is not None and access.token_id is None else None
        return access

    def _build_template(self, date: Sequence[Header]) -> None:
        response = json_response(SubmitReply(ids=[_ID], created=1), SUBMIT.status)
        serialized = serialize_response(response, [*date, *response.headers, *common_headers(_REQUEST_ID)])
        assert serialized is not None  # no header has a line break
        first, _, rest = serialized.partition(_REQUEST_ID.encode())
        second, _, third = rest.partition(_ID.encode())
        self._template, self._date = (first, second, third), date


def _run_sync(work: Coroutine[Any, Any, R]) -> R | None:
    """Run a coroutine synchronously. Return None if it would suspend or raises a ``BlixardError``."""
    try:
        work.send(None)
    except StopIteration as end:
        result: R = end.value
        return result
    except BlixardError:  # the regular path reports the error
        return None
    work.close()
    return None
