"""Identifies the sandboxes and commands of E2B's clients, which a host runs as E2B's daemon would.

They are marked by a tag and an id.
"""

from __future__ import annotations

from blixard.domain.identifiers.ids import SANDBOX_ID_PREFIX
from blixard.domain.requirements import Isolation
from blixard.sandboxes.records import SandboxRecord

TAG = "e2b"
PREFIX = "e2b."
"""The id of a program started by an E2B client is this prefix followed by its ``pid``."""


def external_id(sandbox: str) -> str:
    """Return a sandbox id as clients see it. It becomes part of host names, where an underscore would break TLS."""
    return sandbox.removeprefix(SANDBOX_ID_PREFIX)


def get_e2b_environment(record: SandboxRecord) -> dict[str, str]:
    """Return the default variables of an E2B sandbox. They are set for each run, so that a fork has its own id."""
    if TAG not in record.asked.tags:
        return {}
    user = "root" if record.asked.isolation is Isolation.MAXIMUM else "user"
    return {"USER": user, "LOGNAME": user, "E2B_SANDBOX": "true", "E2B_SANDBOX_ID": external_id(record.id)}
