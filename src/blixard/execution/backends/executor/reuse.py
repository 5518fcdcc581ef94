"""Decides which attempts may share a process.

Every field counts unless it is exempted here, so a new option cannot leak from one job to the next.
"""

from __future__ import annotations

import hashlib
import operator

import msgspec

from blixard.execution.backends.contract import Execution

_PER_ATTEMPT = frozenset(
    {
        *("ref", "arguments", "inputs", "blobs", "stdin", "single_use", "output", "must_wait"),
        *("unstarted_claims", "lost", "scheduled_for", "headers", "checkpoint", "checkpoint_metadata", "age"),
        "has_emitted",
    }
)
_PER_CALL = frozenset(
    {
        *("name", "queue", "tags", "limits", "share", "retry", "expires", "total_timeout", "at_most_once"),
        *("timeout", "heartbeat_timeout", "grace", "max_output_bytes", "workflow", "cleanup", "wait_for_quota"),
        *("payload.function", "payload.encoding"),
        *("requirements.labels", "requirements.prefers", "requirements.sticky", "requirements.worker_types"),
    }
)
"""Spec fields that are sent with each call or applied outside the executor."""

get_shared_fields = operator.attrgetter(
    "ref.namespace", *(name for name in Execution.__struct_fields__ if name not in _PER_ATTEMPT)
)
"""Return the values on which attempts must agree to share a plan or a warm sandbox."""


def executor_key(execution: Execution) -> str:
    """Return the key of the unsandboxed executors that may run a function that is not ``warm``."""
    fields = msgspec.to_builtins(execution.spec)
    for part in ("payload", "requirements"):
        fields |= {f"{part}.{name}": value for name, value in fields.pop(part, {}).items()}
    shared = {name: value for name, value in fields.items() if name not in _PER_CALL}
    return hashlib.sha256(msgspec.json.encode([execution.ref.namespace, shared], order="sorted")).hexdigest()
