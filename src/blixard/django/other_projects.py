"""Warns if the workers of an app serve different databases, as when two projects share the app's name.

Each worker registers with labels that identify its databases, which every release of the server stores and lists.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterable
from pathlib import Path

from django import db
from django.conf import settings
from django.db.migrations.recorder import MigrationRecorder

from blixard.domain.rules.limits import MAX_NAME_LENGTH
from blixard.domain.text.spellings import make_printable
from blixard.errors import BlixardError, Unavailable
from blixard.protocol.workers import WorkerView
from blixard.sdk.app import App
from blixard.sdk.installed.relay_monitoring import WORKER_LOG, untraced

DATABASES_LABEL = "blixard-databases"
DIRECTORY_LABEL = "blixard-directory"
QUERY_SECONDS = 5.0
"""How long a silent database may delay the worker's start."""
POLL_DELAYS = (0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 16.0)


class ProjectCheck:
    def __init__(self, app: App, databases: Iterable[str]) -> None:
        self._app = app
        self._databases = sorted(databases)
        self._labels: dict[str, str] = {}

    def find_labels(self) -> dict[str, str]:
        """Return the labels of this project, or none if no database responds in time or has been migrated."""
        found: list[str] = []
        thread = threading.Thread(target=self._identify_databases, args=[found], name="blixard labels", daemon=True)
        thread.start()
        thread.join(QUERY_SECONDS)
        if found:
            directory = make_printable(str(getattr(settings, "BASE_DIR", None) or Path.cwd()))
            self._labels = {DATABASES_LABEL: " ".join(found), DIRECTORY_LABEL: directory[-MAX_NAME_LENGTH:]}
        return self._labels

    def _identify_databases(self, found: list[str]) -> None:
        """Append the time of Blixard's first migration in each database, without the parts that time zones change."""
        for database in self._databases:
            # Each driver has its own errors, and the relay reports a database that it cannot use.
            with contextlib.suppress(Exception), untraced(), contextlib.closing(db.connections[database]) as connection:
                migrations = MigrationRecorder(connection).migration_qs.filter(app="blixard")
                found.append(f"{migrations.earliest('id').applied:%S.%f}")

    def warn_about_others(self, stopped: threading.Event) -> None:
        """Check the app's workers until this one is listed, so that one of two that start together sees the other."""
        for delay in POLL_DELAYS:
            if not self._labels or stopped.wait(delay):
                return
            try:
                workers = [worker for worker in self._app.client.workers() if worker.offer.app == self._app.name]
            except Unavailable:
                continue
            except BlixardError:  # For example, the token lacks the scope ``read``.
                return
            if other := next(filter(self._serves_other_database, workers), None):
                self._warn(other)
                return
            if any(self._labels.items() <= worker.offer.labels.items() for worker in workers):
                return

    def _serves_other_database(self, worker: WorkerView) -> bool:
        """One database in common is enough, since a deploy may add or remove others."""
        theirs = set(worker.offer.labels.get(DATABASES_LABEL, "").split())
        return bool(theirs) and theirs.isdisjoint(self._labels[DATABASES_LABEL].split())

    def _warn(self, other: WorkerView) -> None:
        logger = logging.getLogger("blixard.django.projects")  # Created late, since ``dictConfig`` disables loggers.
        logger.addHandler(WORKER_LOG)
        logger.warning(
            "the app %s of the project in %s also has the worker %s, whose project in %s uses another database, so "
            'each will run tasks of the other; give each project its own "app" in the OPTIONS of TASKS',
            self._app.name,
            self._labels[DIRECTORY_LABEL],
            other.name,
            make_printable(other.offer.labels.get(DIRECTORY_LABEL, "an unknown directory")),
        )
