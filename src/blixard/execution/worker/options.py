"""Worker options."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import msgspec

from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome
from blixard.domain.rules.limits import MIB
from blixard.domain.spec import JobSpec
from blixard.domain.worker import WorkerOffer
from blixard.errors import NotSupportedHere
from blixard.execution.worker.warning_log import WarningLog
lazy from blixard.execution.images.contract import ImageProvider

DEFAULT_PREFETCH = 800
DEFAULT_CACHE_BYTES = 2048 * MIB
DEFAULT_GRACE_SECONDS = 10.0


def _reject_images() -> ImageProvider:
    raise NotSupportedHere("this worker was created without support for images")


class WorkerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Worker options.

    ``host`` is this host's boot id if the control plane can see the worker's session locks, and otherwise empty.
    ``grace_seconds`` is how long running jobs may continue after the worker is asked to stop, and ``offline_grace``
    how long they may continue after their leases have lapsed.
    """

    name: str
    offer: WorkerOffer
    prefetch: int = DEFAULT_PREFETCH
    grace_seconds: float = DEFAULT_GRACE_SECONDS
    offline_grace: float = 0.0
    cache_bytes: int = DEFAULT_CACHE_BYTES
    cache_root: Path | None = None
    """Where downloaded blobs are kept for the next worker process. With None, they are deleted with the worker."""
    host: str = ""
    interpreter: str = ""
    health_address: tuple[str, int] | None = None
    can_claim: Callable[[], bool] = lambda: True
    """Returns False while the worker cannot start jobs."""
    on_error: Callable[[AttemptRef, JobSpec, Outcome], None] = lambda *_: None
    """Called with the final outcome of each attempt that has an error."""
    warning_log: WarningLog = msgspec.field(default_factory=WarningLog)
    create_images: Callable[[], ImageProvider] = _reject_images
    """Called for the first job with an image."""
