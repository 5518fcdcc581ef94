# ruff: noqa: F403  # a list of a hundred names would have to be kept here twice
"""The table of all HTTP API routes, shared by the server, clients and workers.

A route specifies its method, its path below ``PREFIX``, its request and response types, and the scopes that it
requires. Bodies are JSON, except that worker logs may also be MessagePack and blobs are raw bytes. Each route is
defined next to its messages and re-exported here.

Modules are imported on first access, because importing them all would take longer than a short command runs.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from blixard.protocol.route import *
from blixard.protocol.route import Route

if TYPE_CHECKING:
    from blixard.protocol.audit import *
    from blixard.protocol.blobs import *
    from blixard.protocol.boxes import *
    from blixard.protocol.bulk import *
    from blixard.protocol.cells import *
    from blixard.protocol.cluster import *
    from blixard.protocol.events import *
    from blixard.protocol.history import *
    from blixard.protocol.images import *
    from blixard.protocol.job_problems import *
    from blixard.protocol.jobs import *
    from blixard.protocol.jobs.apps import *
    from blixard.protocol.jobs.functions import *
    from blixard.protocol.jobs.published import *
    from blixard.protocol.jobs.routes import *
    from blixard.protocol.limits import *
    from blixard.protocol.namespaces import *
    from blixard.protocol.people import *
    from blixard.protocol.ports import *
    from blixard.protocol.schedules import *
    from blixard.protocol.secrets import *
    from blixard.protocol.sign_ins import *
    from blixard.protocol.system import *
    from blixard.protocol.tokens import *
    from blixard.protocol.topics import *
    from blixard.protocol.tree import *
    from blixard.protocol.triggers import *
    from blixard.protocol.troubles import *
    from blixard.protocol.webhooks import *
    from blixard.protocol.workers import *

    ROUTES: tuple[Route[object, object], ...]

_MODULES = (
    "jobs.routes",
    *("jobs", "bulk", "system", "events", "history", "blobs", "workers", "limits", "schedules", "secrets", "webhooks"),
    *(
        "tree",
        "troubles",
        "job_problems",
        "tokens",
        "audit",
        "namespaces",
        "people",
        "sign_ins",
        "triggers",
        "cluster",
        "boxes",
        "cells",
    ),
    "ports",
    "images",
    "jobs.functions",
    "jobs.apps",
    "jobs.published",
    "topics",
)
"""The modules that define routes, with the most frequently used first."""


def __getattr__(name: str) -> object:
    if name.startswith("__"):
        raise AttributeError(name)
    for module in _MODULES:
        namespace = vars(importlib.import_module(f"blixard.protocol.{module}"))
        if name in namespace:
            return globals().setdefault(name, namespace[name])
        if name == "ROUTES":
            globals().update({key: value for key, value in namespace.items() if not key.startswith("_")})
    if name != "ROUTES":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    routes = (value for value in globals().values() if isinstance(value, Route))
    return globals().setdefault(name, tuple(sorted(routes, key=lambda route: route.path)))
