"""E2B options that cannot be applied here. They are refused, unless E2B's clients send them without being asked."""

from __future__ import annotations

import base64
import functools
from collections.abc import Mapping

from blixard.errors import NotSupportedHere
from blixard.server.e2b.request import E2bRequest
from blixard.telemetry import Logger

_OUTGOING_OPTIONS = {
    "egressProxy": "would bypass the proxy",
    "rules": "would not be modified",
    "dnsServers": "uses the server's resolver",
}
"""The options that concern only outgoing traffic, and what would happen to it."""
_OWN_USERS = ("", "user", "job")
"""Names for the sandbox's only user: unspecified, E2B's name, and the actual name."""
_log = Logger("blixard.e2b")


@functools.cache
def warn_once(option: str, effect: str) -> None:
    """Log that an option is ignored. Pass constants only: each distinct call is remembered."""
    _log.warning("an E2B option is ignored", option=option, effect=effect)


def check_network(network: Mapping[str, object], *, has_hosts: bool) -> None:
    """Raise ``NotSupportedHere`` for a network option that cannot be applied.

    ``has_hosts`` is true if the sandbox may reach any host.
    """
    for name, effect in _OUTGOING_OPTIONS.items():
        if has_hosts and network.get(name):
            raise NotSupportedHere(
                f"network.{name} is not supported: traffic to the hosts in `server.e2b_hosts` {effect}",
                hint="omit the option, or pass allow_internet_access=False",
            )
    if network.get("exposeLocalhostPorts") is False:
        raise NotSupportedHere(
            "network.exposeLocalhostPorts=false is not supported: ports on the sandbox's loopback are always reachable",
            hint="omit the option; with allow_public_traffic=False, every port requires a token",
        )
    if network.get("httpsPorts"):
        raise NotSupportedHere(
            "network.httpsPorts is not supported: the server reaches a sandbox's ports over plain HTTP",
            hint="omit the option, and serve HTTP in the sandbox",
        )


def check_user(request: E2bRequest, *, is_root: bool = False) -> None:
    """Raise ``NotSupportedHere`` for a user such as ``nobody``, who would get more access than the caller expects."""
    user = request.query.get("username") or _basic_user(request.header("authorization"))
    if user == "root" and not is_root:
        warn_once("user=root", "commands and file operations run as the sandbox's unprivileged user")
    elif user == "user" and is_root:
        warn_once("user=user", "commands and file operations run as root in the sandbox's VM")
    elif user not in ("root", *_OWN_USERS):
        raise NotSupportedHere(f"there is no user {user[:40]!r}: sandboxes have a single user", hint="omit user")


def _basic_user(authorization: str) -> str:
    """Return the user in ``Basic base64(USER:)``. Credentials with a password are meant for a reverse proxy."""
    scheme, _, encoded = authorization.partition(" ")
    try:
        user, _, password = base64.b64decode(encoded).decode().partition(":")
    except ValueError:
        return ""
    return user if scheme.lower() == "basic" and not password else ""
