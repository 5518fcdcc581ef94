"""Records requests in the audit log before they are executed.

Logging starts with the first token. Until then, only the server's own user can make requests.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeVar

import msgspec

from blixard.domain.audit import AuditRecord
from blixard.domain.job_io.log import to_single_line
from blixard.errors import BlixardError, Unavailable
from blixard.protocol.boxes import ResumeQuery, SnapshotSandboxRequest
from blixard.protocol.bulk import MANAGE_JOBS, BulkAction, BulkRequest
from blixard.protocol.namespaces import SET_NAMESPACE, SET_QUOTA
from blixard.protocol.route import Route, role_of
from blixard.protocol.system import PRUNE, REMOVE_JOBS, PruneRequest
from blixard.protocol.tokens import CREATE_TOKEN
from blixard.protocol.transport.problems import problem_from_error
from blixard.server.api.auth.access import Access, Authenticator
lazy from blixard.core.services.control_plane import ControlPlane

R = TypeVar("R")
REJECTION_LOG_SECONDS = 60.0
"""Minimum seconds between logged rejections of the same caller and action, since anyone can trigger them."""
MAX_TRACKED_REJECTIONS = 1_000
"""Maximum number of recent rejections tracked. Further ones are not logged until the oldest expires."""
MAX_SUBJECT = 300
_SUBJECT_FIELDS = ("action", "name", "id", "ids", "role")
"""Body fields that identify the subject of a request. Other fields may contain user data."""
_BULK_OPTIONS = ("spread", "to_queue", "children", "dry_run")


class AuditTrail:
    def __init__(self, plane: ControlPlane, authenticator: Authenticator) -> None:
        self._plane = plane
        self._authenticator = authenticator
        self._rejected: dict[tuple[str, str], float] = {}
        """When a rejection was last logged for each caller and action, oldest first."""

    async def run_audited(
        self,
        route: Route[Any, Any],  # The request and reply types are irrelevant.
        access: Access,
        address: str,
        subject: str,
        work: Callable[[], Awaitable[R]],
        extra_namespace: str | None = None,
    ) -> R:
        """Run ``work`` and return its result. For an audited route, log the request first, and any failure afterwards.

        ``extra_namespace`` names another namespace that the request modifies; its log gets the same entries.
        """
        is_logged = route.is_audited and (
            access.token_id is not None or route is CREATE_TOKEN or await self._authenticator.token_exists()
        )
        if not is_logged:
            return await work()
        is_deletion = route is MANAGE_JOBS and subject.startswith(BulkAction.DELETE)
        if route is PRUNE or route is REMOVE_JOBS or is_deletion:  # On a full disk, the entry needs that space too.
            await self._plane.disk.release_ballast()
        record = _build_entry(route.name, access, address, subject)
        entries = [
            await self._plane.audit.record(msgspec.structs.replace(record, namespace=namespace))
            for namespace in dict.fromkeys((access.namespace, extra_namespace or access.namespace))
        ]
        try:
            return await work()
        except Exception as error:  # re-raised below
            problem = problem_from_error(error, request_id="").code
            with contextlib.suppress(Unavailable):  # the request itself is already logged
                for entry in entries:
                    await self._plane.audit.record(msgspec.structs.replace(entry, problem=problem, failed=entry.seq))
            raise

    async def record(self, action: str, access: Access, address: str, subject: str = "") -> None:
        """Log an action that is not an API request."""
        await self._plane.audit.record(_build_entry(action, access, address, subject))

    async def record_rejection(
        self, action: str, access: Access, address: str, subject: str, error: BlixardError
    ) -> None:
        """Log a rejected request, at most once a minute per caller and action."""
        caller, now = access.token_id or address, time.monotonic()
        for key, at in list(self._rejected.items()):
            if now - at < REJECTION_LOG_SECONDS:
                break
            del self._rejected[key]
        if (caller, action) in self._rejected or len(self._rejected) >= MAX_TRACKED_REJECTIONS:
            return
        self._rejected[caller, action] = now
        entry = msgspec.structs.replace(_build_entry(action, access, address, subject), problem=error.code)
        with contextlib.suppress(Unavailable):  # the request is rejected even if logging fails
            await self._plane.audit.record(entry)


def _build_entry(action: str, access: Access, address: str, subject: str) -> AuditRecord:
    return AuditRecord(
        at=0,
        namespace=access.namespace,
        actor=access.name,
        token=access.token_id,
        role=role_of(access.scopes) or ", ".join(sorted(access.scopes)),
        action=action,
        subject=to_single_line(subject)[:MAX_SUBJECT],
        address=address,
    )


def changed_namespace(route: Route[Any, Any], parameters: Mapping[str, str]) -> str | None:
    """Return the namespace whose settings the request changes, if the path names one."""
    return parameters["name"] if route is SET_QUOTA or route is SET_NAMESPACE else None


def audit_subject(parameters: Mapping[str, str], body: object, query: object = None) -> str:
    """Return the names and ids that identify the subject of a request."""
    parts = list(parameters.values())
    for field in _SUBJECT_FIELDS:
        value = getattr(body, field, None)
        if isinstance(value, str):
            parts.append(value)
        elif isinstance(value, list):
            parts += [str(each) for each in value[:10]]
    if isinstance(body, BulkRequest | PruneRequest):
        parts += [f"{name}={value}" for name in _BULK_OPTIONS if (value := getattr(body, name, None))]
    if (where := getattr(body, "where", None)) is not None:
        parts += [f"{name}={value}" for name, value in msgspec.structs.asdict(where).items() if value]
    if isinstance(body, BulkRequest) and body.ids is not None:
        parts.append(f"{len(body.ids)} ids={','.join(body.ids)}")
    if isinstance(body, SnapshotSandboxRequest):
        parts.append(f"image={body.image}")
    if isinstance(query, ResumeQuery) and query.rollback:
        parts.append("rollback")
    return " ".join(parts)
