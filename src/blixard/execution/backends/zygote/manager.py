"""The life cycle of a backend's zygotes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

from blixard.errors import NotSupportedHere
from blixard.execution.backends.contract import BackendSettings
from blixard.execution.backends.shortage import ResourceShortage
from blixard.execution.backends.zygote.client import START_FAILED, ZygoteClient, start_zygote
from blixard.execution.backends.zygote.early import take_prestarted_zygote
from blixard.execution.backends.zygote.messages import Launch


class ZygoteManager:
    """Starts a backend's zygotes on demand, and replaces those that die.

    ``on_ready`` is called when a zygote accepts requests, and ``on_failure`` with the reason if none can start.
    """

    def __init__(
        self,
        settings: BackendSettings,
        shortage: ResourceShortage,
        *,
        makes_sandboxes: bool,
        on_ready: Callable[[], None],
        on_failure: Callable[[str], None],
    ) -> None:
        self._settings = settings
        self._shortage = shortage
        self._makes_sandboxes = makes_sandboxes
        self._on_ready = on_ready
        self._on_failure = on_failure
        self._main: ZygoteClient | None = None
        self._for_commands: ZygoteClient | None = None
        """An early-started zygote that runs only commands. If None, the main zygote runs them."""
        self._starting: asyncio.Task[None] | None = None
        self._is_stopping = False
        self.expects_job = False
        self.was_ready = False

    async def start(self) -> None:
        """Start the zygote. With ``waits_for_jobs``, start it only if a job is expected, and do not wait for it."""
        self._is_stopping = False
        if not self._settings.waits_for_jobs:
            await self._ensure_started()
        elif self.expects_job:
            self._start_soon()

    def warm_up(self) -> None:
        """Start the zygote in the background, unless it is running."""
        if self._main is None and not self._is_stopping:
            self._start_soon()

    def get_or_start(self, launch: Launch) -> ZygoteClient | None:
        """Return the zygote for a launch. If it is not running, start it in the background and return None."""
        zygote = (self._for_commands if launch.argv else None) or self._main
        if zygote is None:
            self._start_soon()
        return zygote

    async def prepare_to_stop(self) -> None:
        """Cancel a start in progress, and stop replacing zygotes that die."""
        self._is_stopping = True
        if self._starting is not None:
            self._starting.cancel()
            await asyncio.gather(self._starting, return_exceptions=True)

    async def stop(self) -> None:
        """Stop the zygotes, and with them any remaining runners. Call ``prepare_to_stop`` first."""
        zygotes = self._main, self._for_commands
        self._main = self._for_commands = None
        for zygote in zygotes:
            if zygote is not None:
                await zygote.stop()

    async def _ensure_started(self) -> None:
        if self._main is None:
            self._start_soon()
        if self._starting is not None:
            await asyncio.wait({self._starting})
            if not self._starting.cancelled():  # ``prepare_to_stop`` may have cancelled it meanwhile
                self._starting.result()

    def _start_soon(self) -> None:
        if self._starting is None or self._starting.done():
            self._start_task(self._start_zygote())

    def _start_task(self, work: Coroutine[None, None, None]) -> None:
        self._starting = asyncio.get_running_loop().create_task(work, name="start zygote")
        # Mark the exception as retrieved. Either an awaiting caller or ``on_failure`` reports it.
        self._starting.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _start_zygote(self) -> None:
        try:
            zygote = await start_zygote(self._new_zygote, self._shortage)
        except (NotSupportedHere, OSError) as error:  # includes TimeoutError
            self._on_failure(error.message if isinstance(error, NotSupportedHere) else f"{START_FAILED}: {error}")
            raise
        if zygote.is_for_commands:
            self._for_commands = zygote
        else:
            self._main = zygote
        self.was_ready = True
        self._on_ready()

    def _new_zygote(self) -> ZygoteClient:
        early = None if self._settings.preloaded else take_prestarted_zygote()
        return ZygoteClient(early, self._settings, makes_sandboxes=self._makes_sandboxes, on_end=self._handle_loss)

    def _handle_loss(self, zygote: ZygoteClient) -> None:
        """Start a new zygote. The old one's supervisors exit with it, which their runners report."""
        if self._is_stopping:
            return
        if zygote.is_for_commands:
            self._for_commands = None
        else:
            self._main = None
        self._start_task(self._replace(zygote))

    async def _replace(self, dead: ZygoteClient) -> None:
        await dead.stop()
        await self._start_zygote()
