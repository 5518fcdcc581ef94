"""Clients with a single API, whether they connect over HTTP or use a local data directory.

Names are imported lazily to keep `blixard --help` fast.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient
    from blixard.client.blocking import Client
    from blixard.client.http import HttpClient
    from blixard.client.opening import open_client

__all__ = ["AsyncClient", "Client", "HttpClient", "open_client"]

_LAZY_IMPORTS = {
    "AsyncClient": "blixard.client.async_client",
    "Client": "blixard.client.blocking",
    "HttpClient": "blixard.client.http",
    "open_client": "blixard.client.opening",
}


def __getattr__(name: str) -> object:
    if name in _LAZY_IMPORTS:
        return getattr(importlib.import_module(_LAZY_IMPORTS[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
