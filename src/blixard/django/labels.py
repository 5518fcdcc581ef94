"""The labels that identify a worker's databases. The server compares them with those of the app's other workers."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Any  # Django's connections are untyped.
from urllib.parse import quote

from django import db
from django.conf import settings
from django.db.migrations.recorder import MigrationRecorder

from blixard.domain.rules.limits import MAX_NAME_LENGTH
from blixard.domain.text.spellings import make_printable
from blixard.domain.worker import DATABASE_NAMES_LABEL, DATABASES_LABEL, DIRECTORY_LABEL
from blixard.sdk.installed.relay_monitoring import untraced

QUERY_SECONDS = 5.0
"""How long a silent database may delay the worker's start."""
_NAME_QUERIES = {
    "sqlite": "SELECT file FROM pragma_database_list WHERE name = 'main'",
    "postgresql": "SELECT current_database()",
    "mysql": "SELECT database()",
}


def find_labels(databases: Iterable[str]) -> dict[str, str]:
    """Return the labels of this project, or none unless all of its databases respond in time."""
    found: list[dict[str, str]] = []

    def identify() -> None:
        # Each driver has its own errors, and the relay reports a database that it cannot use.
        with contextlib.suppress(Exception), untraced():
            found.append(_identify(databases))

    thread = threading.Thread(target=identify, name="blixard labels", daemon=True)
    thread.start()
    thread.join(QUERY_SECONDS)
    return found[0] if found else {}


def _identify(databases: Iterable[str]) -> dict[str, str]:
    times, names = [], []
    for database in sorted(databases):
        with contextlib.closing(db.connections[database]) as connection:
            recorder = MigrationRecorder(connection)
            if recorder.has_table() and (first := recorder.migration_qs.filter(app="blixard").order_by("id").first()):
                times.append(f"{first.applied:%S.%f}")  # Time zones change the other parts.
            names.append(_read_name(connection))
    directory = make_printable(str(getattr(settings, "BASE_DIR", None) or Path.cwd()))
    return {
        DATABASES_LABEL: " ".join(times),
        DATABASE_NAMES_LABEL: " ".join(names),
        DIRECTORY_LABEL: directory[-MAX_NAME_LENGTH:],
    }


def _read_name(connection: Any) -> str:
    """Ask the database itself, because a pooler may give it another name, and a link or a mount another path."""
    if connection.vendor not in _NAME_QUERIES:
        return str(connection.vendor)
    with connection.cursor() as cursor:
        cursor.execute(_NAME_QUERIES[connection.vendor])
        (name,) = cursor.fetchone()
    return str(Path(name).stat().st_ino) if connection.vendor == "sqlite" else quote(name)
