"""The worker of an installed app. It never imports the app, whose code could block the renewal of leases."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from pathlib import Path

import msgspec

from blixard.config.locations import VARIABLE_ALIASES
from blixard.config.schema import all_keys
from blixard.domain.clock import Clock
from blixard.domain.requirements import Isolation, WorkerType, check_may_run_apps
from blixard.domain.worker import APP_LABEL
from blixard.errors import WorkerError
from blixard.execution.backends.installed.backend import AppBackend
from blixard.execution.backends.readiness import wait_for_first
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.execution.worker.home import WorkerHome
from blixard.execution.worker.options import WorkerOptions
from blixard.execution.worker.warning_log import WarningLog
from blixard.execution.worker.worker import Worker
from blixard.protocol.workers import RegisterReply
lazy from blixard.config.settings import Settings

RELOAD_SECONDS = 0.5
_UNWATCHED = (".", "__pycache__", "node_modules", "site-packages")
logger = logging.getLogger(__name__)


class AppWorker(Worker):
    """Claims only the jobs of its app. With ``reload``, it replaces the app's processes when a Python file changes."""

    def __init__(
        self,
        gateway: WorkerGateway,
        backend: AppBackend,
        options: WorkerOptions,
        clock: Clock,
        home: WorkerHome,
        *,
        reload: bool,
    ) -> None:
        super().__init__(gateway, {(WorkerType.PROCESS, Isolation.MINIMAL): backend}, options, clock, home)
        self._backend, self._reloads = backend, reload
        backend.on_start_failure = self._stop_if_directory_deleted
        backend.may_run_services = False

    def require_isolation(self, minimum: Isolation) -> None:
        check_may_run_apps(minimum)

    async def run(self) -> None:
        """Run jobs until stopped. Raises ``ConfigError`` if the app cannot start."""
        tasks = [asyncio.create_task(self._watch(_scan_sources()), name="reload")] if self._reloads else []
        starting = asyncio.create_task(self._backend.start(), name="start the app")
        stopping = asyncio.create_task(self._stopping.wait(), name="wait for stop")
        try:
            await wait_for_first(starting, stopping)
            if self._start_failure is not None:
                raise self._start_failure
            if starting.done():
                starting.result()
                # It offers no isolation level, so that a server from before installed apps gives it no jobs.
                offer = msgspec.structs.replace(
                    self.options.offer,
                    capabilities={WorkerType.PROCESS: ()},
                    labels=self.options.offer.labels | self._backend.labels | {APP_LABEL: self._backend.name},
                )
                self.options = msgspec.structs.replace(
                    self.options,
                    offer=offer,
                    can_claim=self._backend.can_claim,
                    on_error=self._backend.log.record_outcome,
                    warning_log=WarningLog(self._backend.log.mask),
                )
                logger.info("the app %s is ready; slots: %d", self._backend.name, offer.slots)
                await super().run()
        finally:
            for task in (*tasks, starting, stopping):
                task.cancel()
            await self._backend.stop()

    async def _run_session(self, reply: RegisterReply) -> None:
        """Start the app's services only now. A refused worker's relay would hand its tasks to another project."""
        self._backend.may_run_services = True
        self._backend.on_slot_free()
        await super()._run_session(reply)

    def is_ready(self) -> bool:
        return super().is_ready() and self._backend.can_claim()

    def _stop_if_directory_deleted(self) -> None:
        """Exit with an error if no retry can start the app, so that a service manager starts the current release."""
        try:
            Path.cwd()
        except FileNotFoundError:
            self._start_failure = WorkerError(
                "the app cannot start because its directory was deleted",
                hint="restart this command in the current release; in a deploy, do that before deleting the old one",
            )
            asyncio.get_running_loop().call_soon(self.stop)  # deferred, because this runs in a backend callback

    async def _watch(self, known: set[tuple[str, int]]) -> None:
        while True:
            await asyncio.sleep(RELOAD_SECONDS)
            before, known = known, await asyncio.to_thread(_scan_sources)
            if changed := before ^ known:
                logger.info("%s changed; reloading the app", min(changed)[0])
                self._backend.reload()


def _scan_sources() -> set[tuple[str, int]]:
    """Return the path and modification time of each Python file below the current directory."""
    found = set()
    for directory, subdirectories, names in os.walk("."):
        subdirectories[:] = [name for name in subdirectories if not name.startswith(_UNWATCHED)]
        for path in (f"{directory}/{name}" for name in names if name.endswith(".py")):
            with contextlib.suppress(OSError):  # deleted meanwhile
                found.add((path, os.stat(path).st_mtime_ns))  # noqa: PTH116 -- pathlib would double the time
    return found


def make_app_environment(settings: Settings) -> dict[str, str]:
    """Return the worker's environment, with the settings that let the app's clients reach the worker's queue."""
    server = settings.server
    values = {
        "server.url": server.url,
        "server.token": server.token,
        "server.token_file": server.token_file,
        "server.namespace": server.namespace,
        "server.ca_file": server.ca_file,
        "storage.data_dir": settings.storage.data_dir,
        "storage.id": settings.storage.id,
    }
    variables = {key: all_keys()[key].variable for key in values}
    replaced = {*variables.values(), *(name for name, key in VARIABLE_ALIASES.items() if key in values)}
    variables |= {key: name for name, key in VARIABLE_ALIASES.items()}
    inherited = {name: value for name, value in os.environ.items() if name not in replaced}
    return inherited | {variables[key]: str(value) for key, value in values.items() if value}
