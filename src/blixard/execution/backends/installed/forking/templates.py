"""The worker's side: which template forks the next workflow, and when a template is replaced."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from blixard.execution.backends.installed.process import AppProcess

logger = logging.getLogger(__name__)


class Templates:
    """The current template, and earlier ones whose forks still run. Each forks up to ``max_forks`` times."""

    def __init__(self, max_forks: int, *, is_enabled: bool) -> None:
        self.processes: list[AppProcess] = []
        self.is_wanted = is_enabled
        """Whether a new process for workflows should try to become a template."""
        self._is_enabled = is_enabled
        self._max_forks = max_forks

    def find_current(self) -> AppProcess | None:
        return next(filter(self._can_fork, self.processes), None)

    def stop_unused(self, forks: Sequence[AppProcess]) -> None:
        for template in self.processes:
            if not self._can_fork(template) and not any(fork.template is template for fork in forks):
                template.stop()

    def remove(self, template: AppProcess) -> None:
        self.processes.remove(template)
        if template.problem != "exited with code 0":
            logger.warning("the process that forks workflows %s", template.problem)

    def disable(self, hazard: str) -> None:
        """Start no template until ``reset`` is called, and log why."""
        self.is_wanted = False
        logger.warning(
            "each attempt of a workflow imports the app again, which is slow, because the import %s; do that on first "
            "use or in the lifespan, or set worker.fork_workflows = false to hide this warning",
            hazard,
        )

    def reset(self) -> None:
        self.is_wanted = self._is_enabled

    def _can_fork(self, template: AppProcess) -> bool:
        return not template.is_retiring and template.forks < self._max_forks
