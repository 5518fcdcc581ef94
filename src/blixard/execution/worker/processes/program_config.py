"""Configuration and exit codes of the worker program."""

from __future__ import annotations

import msgspec

from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.requirements import Isolation, WorkerType
from blixard.domain.worker import AppOptions
from blixard.system.unix_sockets import are_peers_anonymous
lazy from blixard.config.recorded import list_unset_retentions
lazy from blixard.config.settings import Settings

EXIT_OK, EXIT_BROKEN = 0, 125
EXIT_MISUSED = 2
"""Invalid configuration, which a restart would not fix."""
EXIT_DRAINED = 3


class WorkerProgramConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Configuration of a worker process. ``settings`` is ``Settings`` serialized as JSON.

    The worker connects to ``socket`` or ``server``, or opens the data directory if neither is set. ``server`` may list
    several URLs, separated by commas, and ``ca_file`` holds their CA certificate. The worker exits with the process
    ``parent``, unless that is 0. ``submitter`` restricts the worker to one embedded client's jobs.
    """

    settings: msgspec.Raw
    socket: str = ""
    server: str = ""
    token: str = ""
    token_file: str = ""
    ca_file: str = ""
    store_id: str = ""
    parent: int = 0
    submitter: str | None = None
    worker_types: tuple[WorkerType, ...] = ()
    namespace: str = DEFAULT_NAMESPACE
    app: AppOptions | None = None
    sandboxes: int = 0
    """Number of persistent sandboxes to run at a time."""
    expects: Isolation | None = None
    """Isolation level of the Python job or command that the parent submits while the worker is starting."""
    is_simple: bool = False
    """Whether that job is a command with no retries or deadlines, which needs no maintenance passes."""
    is_map: bool = False
    """Whether many similar jobs will follow."""
    unset_retentions: dict[str, float] = {}
    """The minimums of the unset retention periods, which ``settings`` does not show. Only without a server."""

    @property
    def is_short_lived(self) -> bool:
        """Whether the worker expects a single job and should optimize for startup time."""
        return self.expects is not None and not self.is_map


def build_program_config(settings: Settings, **fields: object) -> WorkerProgramConfig:
    """Return the configuration for a worker with these settings."""
    if not (fields.get("server") or fields.get("socket")):
        fields["unset_retentions"] = list_unset_retentions(settings)
    raw = msgspec.Raw(settings.model_dump_json(exclude_none=True).encode())
    ca_file = str(settings.server.ca_file or "")
    if fields.get("socket") and are_peers_anonymous():
        fields["token"] = settings.server.token
    if fields.get("server") and settings.server.token_file:
        fields["token_file"] = str(settings.server.token_file)
    fields["store_id"] = settings.storage.id
    return msgspec.convert({"settings": raw, "ca_file": ca_file, **fields}, WorkerProgramConfig)
