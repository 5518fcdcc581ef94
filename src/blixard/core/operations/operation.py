"""``Operation`` binds a route to its handler, which serves both HTTP requests and embedded clients."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Generic, TypeVar

import msgspec

from blixard.domain.identifiers.ids import check_id
from blixard.domain.rules.limits import MAX_WAIT_SECONDS
from blixard.domain.spec import check_queue
from blixard.errors import InvalidRequest
from blixard.protocol.route import Pollable, Route, Scope
lazy from blixard.core.services.control_plane import ControlPlane

Q = TypeVar("Q")
R = TypeVar("R")
P = TypeVar("P")
N = TypeVar("N", bound=Pollable)
_DIGEST = re.compile(r"[0-9a-f]{64}")


class Call(msgspec.Struct, Generic[Q], frozen=True):
    """A decoded and authorized request."""

    plane: ControlPlane
    namespace: str
    parameters: Mapping[str, str]
    body: Q
    query: object

    @property
    def submitter(self) -> str:
        """The submitter whose own worker runs the submitted jobs, or an empty string for any worker."""
        return ""

    @property
    def actor(self) -> int | None:
        """The number of the caller's token, which is recorded on submitted jobs, or None without a token."""
        return None

    @property
    def is_served(self) -> bool:
        """Whether a server handles the call, in which case it also runs maintenance."""
        return True

    @property
    def may_read(self) -> bool:
        """Whether the caller may read jobs. Routes that change jobs also accept callers that may not."""
        return True

    @property
    def may_submit(self) -> bool:
        """Whether the caller may submit jobs. Read-only routes also accept callers that may not."""
        return True

    @property
    def is_owner(self) -> bool:
        """Whether the caller has full access to all namespaces."""
        return True

    @property
    def waiter(self) -> str | None:
        """The id of the calling job, if it identified itself."""
        return None

    def has_scope(self, scope: Scope) -> bool:
        """Return whether the caller has a scope or one that includes it, for rules that depend on the body."""
        del scope
        return True

    def parse_query(self, kind: type[P]) -> P:
        assert isinstance(self.query, kind)
        return self.query

    async def wait(self, poll: Callable[[float], Awaitable[P]], seconds: float) -> P:
        """Long-poll with ``poll(seconds)``. The wait is capped, and the caller may end it early."""
        return await poll(min(seconds, MAX_WAIT_SECONDS))

    async def wait_for(
        self, ids: Sequence[str], poll: Callable[[float], Coroutine[None, None, N]], seconds: float
    ) -> N:
        """Long-poll for these jobs or batches with ``poll(seconds)``. In embedded mode, this also runs them."""
        del ids
        return await self.wait(poll, seconds)


class Operation(msgspec.Struct, Generic[Q, R], frozen=True):
    """A route and its handler."""

    route: Route[Q, R]
    serve: Callable[[Call[Q]], Awaitable[R]]


def check_parameter(name: str, value: str) -> None:
    """Validate a path parameter. Raises ``InvalidRequest``."""
    if name == "queue":  # Queue names may contain any printable character.
        check_queue(value)
    elif name != "digest":
        check_id(value, field=name)
    elif not _DIGEST.fullmatch(value):
        raise InvalidRequest(f"digest {value[:80]!r} is not a lowercase hexadecimal SHA-256", field="digest")
