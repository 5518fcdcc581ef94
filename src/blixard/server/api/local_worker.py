"""The local worker of ``blixard serve``: a child process that is restarted whenever it exits."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from blixard.config.settings import Settings
from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.worker import LIFESPAN_EXIT_SECONDS, AppOptions
from blixard.errors import ConfigError
from blixard.execution.worker.processes.program_config import (
    EXIT_DRAINED,
    EXIT_MISUSED,
    WorkerProgramConfig,
    build_program_config,
)
from blixard.execution.worker.processes.respawner import COMMAND, WorkerRespawner
from blixard.telemetry import Logger

MIN_BACKOFF_SECONDS = 0.5
MAX_BACKOFF_SECONDS = 60.0
MAX_DOUBLINGS = 7
"""Number of doublings after which the backoff reaches its maximum."""
KILL_SECONDS = 5.0
"""Time after the grace period for the worker to report results and clean up before it is killed."""
_log = Logger("blixard.server")


class LocalWorker(WorkerRespawner):
    """Restarts the worker unless it was drained. The worker shares the server's stderr."""

    steady_seconds = 60.0

    def __init__(self, config: WorkerProgramConfig, *, grace_seconds: float, command: Sequence[str] = COMMAND) -> None:
        super().__init__(config, stop_seconds=grace_seconds + KILL_SECONDS, command=command)
        self.trouble = ""
        """Description of the last unexpected exit. The worker may have been restarted since."""

    def is_starting(self) -> bool:
        """Return whether the worker started so recently that it may not have connected yet."""
        return self.pid is not None and time.monotonic() - self.started_at < self.steady_seconds

    def _restart_delay(self, code: int, quick_exits: int) -> float | None:
        if code == EXIT_DRAINED:
            _log.info("the local worker was drained; restart the server to start it again")
            return None
        self.trouble = f"the local worker exited with code {code}"
        pause = min(MIN_BACKOFF_SECONDS * (1 << min(quick_exits - 1, MAX_DOUBLINGS)), MAX_BACKOFF_SECONDS)
        why = {"error": self._stderr_tail.decode()} if self._stderr_tail else {}
        _log.warning("the local worker exited; restarting it", exit_code=code, pause=pause, **why)
        return pause


class LocalAppWorker(LocalWorker):
    """The second worker of ``blixard serve --app``."""

    def __init__(self, settings: Settings, socket: str, app: AppOptions) -> None:
        server = settings.server.model_copy(update={"url": ""})
        worker = settings.worker.model_copy(update={"health_port": 0})  # The first worker has that port.
        own = settings.model_copy(update={"server": server, "worker": worker})
        config = build_program_config(own, socket=socket, namespace=server.namespace or DEFAULT_NAMESPACE, app=app)
        super().__init__(config, grace_seconds=server.shutdown_grace + LIFESPAN_EXIT_SECONDS)
        self._refused = asyncio.Event()

    async def watch(self) -> None:
        """Raise ``ConfigError`` if the app's first start fails."""
        await self._refused.wait()
        raise ConfigError("the server stopped because its app cannot start")

    def _restart_delay(self, code: int, quick_exits: int) -> float | None:
        if code == EXIT_MISUSED and self.starts == 1:
            self._refused.set()
            return None
        return super()._restart_delay(code, quick_exits)
