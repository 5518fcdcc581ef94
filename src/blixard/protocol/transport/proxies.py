"""Proxy selection, and diagnosis of responses that come from a proxy."""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import shlex
from collections.abc import Iterable, Mapping
from urllib.parse import urlsplit

from blixard.domain.network.address import is_loopback
from blixard.errors import BlixardError, ConfigError, LimitExceeded, ServerUnreachable
from blixard.protocol.route import PREFIX

_CHECK_URL = "check server.url (BLIXARD_SERVER), including any path prefix used by a proxy"
_MESSAGES: Mapping[int, tuple[str, str]] = {
    401: (
        "a proxy in front of {where} requires authentication",
        "configure the proxy to forward the Authorization header, which carries Blixard's token",
    ),
    403: (
        "a proxy in front of {where} rejected this request",
        "configure the proxy to allow this host, or all paths under /api/v1",
    ),
    404: ("the server at {where} does not recognize this route", _CHECK_URL),
    407: (
        "the proxy used to reach {where} requires a username and password",
        "set the credentials in HTTP_PROXY as http://NAME:PASSWORD@HOST:PORT, or bypass the proxy with NO_PROXY",
    ),
    413: (
        "a proxy in front of {where} rejected the request as too large",
        (
            "raise the proxy's request size limit above the largest file that you upload (in nginx: "
            "client_max_body_size 33g;)"
        ),
    ),
    502: (
        "a proxy in front of {where} cannot reach the server",
        "check that `blixard serve` is running behind the proxy",
    ),
    503: (
        "a proxy in front of {where} has no upstream server available",
        "check that `blixard serve` is running behind the proxy",
    ),
    504: (
        "a proxy in front of {where} timed out waiting for the server",
        ("raise the proxy's response and upload timeouts above 60 s"),
    ),
}


def explain_foreign_response(status: int, where: str, location: str = "") -> BlixardError:
    """Return the error for a response that did not come from a Blixard server.

    Only status 413 is treated as permanent. ``location`` is the target of a redirect.
    """
    if 300 <= status < 400 and location:
        return _explain_redirect(status, where, location)
    message, hint = _MESSAGES.get(status, ("the server at {where} is not a Blixard server", _CHECK_URL))
    kind = LimitExceeded if status == 413 else ServerUnreachable
    return kind(f"{message.format(where=where)} (status {status})", hint=hint)


def _explain_redirect(status: int, where: str, location: str) -> BlixardError:
    """Return an error that names the redirect's target. Redirects are never followed, as that could leak the token."""
    base, is_api, _ = location.partition(PREFIX)
    if is_api and "://" in base:
        return ServerUnreachable(
            f"{where} redirects to {base} (status {status})",
            hint=f"if that is your server, set BLIXARD_SERVER={shlex.quote(base)}",
        )
    return ServerUnreachable(
        f"a proxy in front of {where} redirects to {location.partition('?')[0]} (status {status})",
        hint="if that is a login page, exempt all paths under /api/v1; they are protected by Blixard's token",
    )


def check_credentials(urls: Iterable[str], *, has_token: bool) -> None:
    """Raise ``ConfigError`` if a URL has credentials and there is a token: a request can carry only one of them."""
    if has_token and any("@" in urlsplit(url).netloc for url in urls):
        raise ConfigError(
            "the server URL contains a username and password, but a token is also set; only one of them can be sent",
            hint=(
                "remove the credentials from the URL, and exempt all paths under /api/v1 from the proxy's "
                "authentication"
            ),
        )


def all_direct_http(urls: Iterable[str]) -> bool:
    """Return whether all the servers are reached over plain TCP, without TLS or a proxy. May raise ``ConfigError``."""
    return all(
        url.startswith("http://") and url.isascii() and "@" not in url and find_proxy(*urlsplit(url)[:2]) is None
        for url in urls
    )


@functools.lru_cache(maxsize=64)
def find_proxy(scheme: str, netloc: str) -> str | None:
    """Return the server's proxy from ``HTTPS_PROXY``, ``HTTP_PROXY`` or ``ALL_PROXY``, if any.

    Loopback addresses and hosts in ``NO_PROXY`` use no proxy. Raise ``ConfigError`` for a malformed proxy URL.
    """
    host = urlsplit(f"//{netloc}").hostname or ""
    if is_loopback(host):
        return None
    # Imported lazily because it pulls in http.client and the email package.
    from urllib.request import (  # type: ignore[attr-defined]  # typeshed lacks proxy_bypass_environment
        getproxies_environment,
        proxy_bypass_environment,
    )

    proxies = getproxies_environment()
    if proxy_bypass_environment(netloc) or _is_direct(host, proxies.get("no", "")):
        return None
    general = proxies.get("all", "")
    proxy = proxies.get(scheme) or (None if general.startswith("socks") else general or None)
    return None if proxy is None else _check_proxy(proxy.strip(), scheme)


def _check_proxy(proxy: str, scheme: str) -> str:
    """Validate and return the proxy URL. Errors do not quote it, because it may contain a password."""
    url = proxy if "://" in proxy else f"http://{proxy}"
    try:
        parts = urlsplit(url)
        if parts.scheme.startswith("socks"):
            raise ConfigError(
                f"the environment sets a SOCKS proxy for {scheme}://, but Blixard supports only HTTP proxies",
                hint=f"set {scheme.upper()}_PROXY to an HTTP proxy, or add the server to NO_PROXY",
            )
        if parts.hostname and not parts.netloc.endswith(":") and parts.port != 0:
            return url
    except ValueError:
        pass
    raise ConfigError(
        f"the environment sets an invalid proxy URL for {scheme}://",
        hint=f"set {scheme.upper()}_PROXY to http://HOST:PORT, or bypass the proxy with NO_PROXY",
    )


def _is_direct(host: str, exempt: str) -> bool:
    """Return whether ``NO_PROXY`` matches the host by CIDR range or ``*.`` wildcard, which urllib does not support."""
    for item in (item.strip() for item in exempt.split(",")):
        if item.startswith("*.") and host.endswith(item[1:].lower()):
            return True
        with contextlib.suppress(ValueError):  # not an IP address or network
            if "/" in item and ipaddress.ip_address(host) in ipaddress.ip_network(item, strict=False):
                return True
    return False
