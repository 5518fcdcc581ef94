"""Restores the working directory and the environment of an app's process between jobs."""

from __future__ import annotations

import inspect
import os
import time
import traceback
from collections.abc import Callable

from blixard.system.descriptors import O_PATH

_IMPORT_SYSTEM = "importlib._bootstrap"


class Baseline:
    """The directory and the variables that a process had before its current jobs. Create only one.

    Variables that an import changes become part of the baseline, because the module is not imported again.
    """

    def __init__(self) -> None:
        self._job_count = 0
        self._directory = -1
        self._variables: dict[bytes, bytes] = {}
        # ``os.environ`` calls these. An audit hook would report the same changes, but slow down all of the app's code.
        vars(os).update(putenv=self._watch(os.putenv), unsetenv=self._watch(os.unsetenv))

    def add_job(self) -> None:
        self._job_count += 1
        if self._job_count == 1:
            self._save()

    def remove_job(self) -> None:
        """Restore the baseline if no other job is running."""
        self._job_count -= 1
        if not self._job_count:
            self._restore()

    def _save(self) -> None:
        self._directory = os.open(".", O_PATH | os.O_DIRECTORY)  # A deploy may rename the directory meanwhile.
        self._variables = _get_variables().copy()

    def _restore(self) -> None:
        os.fchdir(self._directory)
        os.close(self._directory)
        if _get_variables() == self._variables:
            return
        current, saved = _get_variables().copy(), self._variables.copy()
        for name in current.keys() - saved.keys():
            os.environb.pop(name, None)
        os.environb.update(saved.items() - current.items())
        if current.get(b"TZ") != saved.get(b"TZ"):
            time.tzset()

    def _watch(self, change: Callable[..., None]) -> Callable[..., None]:
        def watched(name: str | bytes, /, *value: str | bytes) -> None:
            change(name, *value)
            if not _is_importing():
                return
            if value:
                self._variables[os.fsencode(name)] = os.fsencode(value[0])
            else:
                self._variables.pop(os.fsencode(name), None)

        return watched


def _get_variables() -> dict[bytes, bytes]:
    """Return the dictionary inside ``os.environ``, whose own methods would take longer than a short job."""
    return os.environb._data  # type: ignore[attr-defined,no-any-return]  # noqa: SLF001 -- see above


def _is_importing() -> bool:
    frames = traceback.walk_stack(inspect.currentframe())
    return any(frame.f_globals.get("__name__") == _IMPORT_SYSTEM for frame, _ in frames)
