"""Runs a Django project as an installed app.

``Backend`` is the backend for the ``TASKS`` setting, ``app`` is the project's ``blixard.App``, and ``enqueue`` submits
one of that app's functions in the current transaction. They load on first use, since they need Django's settings.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from blixard.django.backend import Backend, enqueue
    from blixard.sdk.app import App

    app: App

__all__ = ["Backend", "app", "enqueue"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name == "app":
        return importlib.import_module("blixard.django.project").get_app()
    return getattr(importlib.import_module("blixard.django.backend"), name)
