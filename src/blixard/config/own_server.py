"""Recognizes the address of the server that runs on a data directory of this user, without contacting it."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path
from urllib.parse import urlsplit

from blixard.config.logins import split_addresses
from blixard.config.recorded import read_recorded
from blixard.errors import StoreUnavailable

_THIS_HOST = frozenset({"localhost", "127.0.0.1", "::1"})
_ANY_ADDRESS = frozenset({"0.0.0.0", "::"})  # noqa: S104 -- only compared


def is_own_server(urls: str, data_dir: Path) -> bool:
    """Return whether each of the URLs is the address at which the running server of ``data_dir`` listens."""
    if sys.platform == "win32":
        return False
    from blixard.system.locks import is_free

    lock = data_dir / "owner.lock"
    try:
        # Through a link to a lock that is held, a cloned directory could pass off its own record as a server's.
        if lock.is_symlink() or lock.stat().st_uid != os.geteuid() or is_free(lock):
            return False
        listening = read_recorded(data_dir).url
        return bool(listening) and all(_reaches(url, listening) for url in split_addresses(urls))
    except (OSError, ValueError, StoreUnavailable):
        return False


def _reaches(url: str, listening: str) -> bool:
    named, bound = urlsplit(url), urlsplit(listening)
    hosts = {bound.hostname}
    if bound.hostname in _ANY_ADDRESS:
        hosts |= {*_THIS_HOST, socket.gethostname().lower()}
    elif bound.hostname in _THIS_HOST:
        hosts |= _THIS_HOST if bound.hostname == "localhost" else {"localhost"}
    port = named.port or (443 if named.scheme == "https" else 80)
    return named.hostname in hosts and port == bound.port
