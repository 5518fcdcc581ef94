"""Explains failing writes to the database, the blobs and the logs, for the alerts and ``why``."""

from __future__ import annotations

from blixard.core.services.core import Core
from blixard.core.storage.write_monitor import describe_write_failure
from blixard.protocol.jobs import Reason
from blixard.protocol.troubles import STORE_FAILS, Trouble

_REMEDY = "check that path's disk, mount options, quota and permissions"


class StoreFailures:
    """Reads only the memory of this process, so it works while the disk does not."""

    def __init__(self, core: Core) -> None:
        self._stores = (core.database, core.blobs, core.logs)
        self._logs = core.logs

    def find_alerts(self) -> list[Trouble]:
        """Return one alert that names every failing store, or none."""
        failures = [failure for store in self._stores if (failure := describe_write_failure(store))]
        if not failures:
            return []
        text = f"This server's writes are failing: {'; '.join(failures)}"
        return [Trouble(code=STORE_FAILS, text=text, unblock=f"{_REMEDY}; the server recovers by itself")]

    def explain_output(self) -> list[Reason]:
        """Return the reason why the output of running jobs cannot be stored, if there is one.

        It applies to all of them, because a worker holds other jobs' output back while it repeats a failed request.
        """
        failure = describe_write_failure(self._logs)
        if failure is None:
            return []
        text = f"this server cannot store its output, because {failure}"
        unblock = f"{_REMEDY}; a job that has written output finishes once that is stored"
        return [Reason(code=STORE_FAILS, text=text, unblock=unblock)]
