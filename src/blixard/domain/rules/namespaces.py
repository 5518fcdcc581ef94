"""Namespace names, and the access that a namespace's jobs have on shared workers."""

from __future__ import annotations

import re

import msgspec

from blixard.domain.grants import Grants
from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.network.host import PIP, credential_name
from blixard.domain.requirements import Isolation
from blixard.errors import InvalidRequest

ALL_NAMESPACES = "*"
"""Wildcard namespace, used in the requests and token of a worker that serves all namespaces."""
ANY_HOST = "*"
"""Grants unrestricted network access."""
_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")


class SharedGrants(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The paths and hosts that a namespace's jobs may access on shared workers.

    Paths must match exactly, not by prefix, because a job could plant a symlink inside a granted directory.
    """

    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()

    def find_denied_host_access(self, isolation: Isolation, grants: Grants) -> str:
        """Like ``find_denied_permission``, but only for access to the host's files."""
        if isolation is Isolation.MINIMAL:
            return "isolation minimal"
        for path in grants.write:
            if path not in self.write:
                return f"to write {path}"
        for path in grants.read:
            if path not in self.read and path not in self.write:
                return f"to read {path}"
        return ""

    def find_denied_permission(self, isolation: Isolation, grants: Grants) -> str:
        """Describe the first thing that the job requests beyond these grants, or return an empty string."""
        if excess := self.find_denied_host_access(isolation, grants):
            return excess
        if ANY_HOST in self.hosts:
            return ""
        if grants.network:
            return "the whole network"
        return next((f"to reach {host}" for host in grants.hosts if not self._allows_host(host)), "")

    def restrict(self, grants: Grants) -> Grants:
        """Return the part of ``grants`` that is allowed. A path that may only be read becomes read-only."""
        write = tuple(path for path in grants.write if path in self.write)
        readable = (*grants.read, *(path for path in grants.write if path not in write))
        read = tuple(path for path in dict.fromkeys(readable) if path in self.read or path in self.write)
        return msgspec.structs.replace(
            grants,
            read=read,
            write=write,
            network=grants.network and ANY_HOST in self.hosts,
            hosts=tuple(host for host in grants.hosts if ANY_HOST in self.hosts or self._allows_host(host)),
            places={path: place for path, place in grants.places.items() if path in read or path in write},
        )

    def _allows_host(self, host: str) -> bool:
        """Return whether jobs may connect to the host.

        Proxied credentials are always allowed: they belong to the namespace and reach only public addresses.
        """
        return host == PIP or host in self.hosts or credential_name(host) != ""


def check_namespace(name: str) -> str:
    """Return the namespace name if it is valid, or raise ``InvalidRequest``."""
    if not _NAME.fullmatch(name):
        raise InvalidRequest(
            f"invalid namespace name {name[:80]!r}",
            field="namespace",
            hint="use up to 63 lowercase letters, digits and hyphens, starting with a letter or digit",
        )
    return name


def is_default(name: str) -> bool:
    return name == DEFAULT_NAMESPACE
