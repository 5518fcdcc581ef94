"""Send requests to an OCI registry: choose a route, follow redirects, authenticate, and explain errors."""

from __future__ import annotations

import asyncio
import contextlib
import email.utils
import ipaddress
import re
import socket
import ssl
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any

import aiohttp
import msgspec
from yarl import URL

from blixard.domain.network.address import is_loopback
from blixard.domain.network.host import Host, IpAddress, is_allowed
from blixard.domain.network.registry import LOGIN_SECRETS, RegistryImage
from blixard.domain.rules.limits import MIB
from blixard.domain.text.quantities import format_duration
from blixard.errors import ImageBuildFailed, ImageUnavailable
from blixard.execution.backends.masking import Masker
from blixard.execution.backends.network.upstream_proxy import find_worker_proxy, format_basic_auth, order_routes
from blixard.execution.backends.sandbox.host_forwarder import resolve
from blixard.execution.images.docker_logins import IDENTITY_TOKEN_USER
from blixard.execution.images.layout import MAX_DOCUMENT_BYTES, decode_document

TIMEOUT = aiohttp.ClientTimeout(total=None, sock_connect=15, sock_read=60)
MAX_REDIRECTS = 10
MAX_RETRY_AFTER = 60.0
"""The longest delay that a pull waits out when it is rate limited, in seconds."""
MAX_REASON_CHARACTERS = 400
CONNECTION_ERRORS = (aiohttp.ClientConnectionError, aiohttp.ClientPayloadError, TimeoutError)
_REDIRECTS = frozenset({301, 302, 303, 307, 308})
_CHALLENGE_PART = re.compile(r'([\w-]+)(?: ?(=) ?(?:"((?:[^"\\]|\\.)*)"|([^\s,]*)))?')
_LOGIN_HINT = (
    "to use a login of `docker login`, run `blixard secret import-docker REGISTRY`, "
    "or add the namespace to the worker's images.docker_login_namespaces"
)


class MissingFromRegistry(ImageBuildFailed):
    """The registry does not have a manifest or blob."""


class _TokenResponse(msgspec.Struct, frozen=True):
    token: str = ""
    access_token: str = ""


class _ErrorBody(msgspec.Struct, frozen=True):
    """An error response of a registry or token service, or one of its ``errors``."""

    errors: tuple[_ErrorBody, ...] = ()
    message: str = ""
    details: str = ""


class RegistrySession:
    """Requests for one repository. The password goes only to its registry and that registry's token service."""

    def __init__(self, image: RegistryImage, login: tuple[str, str] | None, hosts: Sequence[Host]) -> None:
        self._repository = image.repository
        self._login = login
        self._hosts = (image.host, *hosts)
        self._url = URL(f"{image.scheme}://{image.host.name}:{image.host.port}")
        self._authorizations: dict[object, dict[str, str]] = {}
        """The latest Authorization header for each origin."""
        self._refused: list[str] = []

    @contextlib.asynccontextmanager
    async def connect(self) -> AsyncIterator[None]:
        """Keep connections open, and turn their errors into ``ImageBuildFailed`` or ``ImageUnavailable``."""
        context = await asyncio.to_thread(ssl.create_default_context)
        self._direct, self._proxied = (
            aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(ssl=context, socket_factory=factory),
                timeout=TIMEOUT,
                auto_decompress=False,
                cookie_jar=aiohttp.DummyCookieJar(),
                skip_auto_headers=("Accept-Encoding",),
            )
            for factory in (self._create_socket, None)
        )
        try:
            async with self._direct, self._proxied:
                yield
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            raise self._explain(error) from None

    @contextlib.asynccontextmanager
    async def get(self, path: str, headers: Mapping[str, str]) -> AsyncIterator[aiohttp.ClientResponse]:
        """Request a path of the repository, and raise an error unless that succeeds."""
        async with await self.request("GET", path, headers) as response:
            await self._check_status(response, path)
            yield response

    async def request(self, method: str, path: str, headers: Mapping[str, str]) -> aiohttp.ClientResponse:
        url = self._url / f"v2/{self._repository}/{path}"
        for _ in range(MAX_REDIRECTS):
            response = await self._send(method, url, {**headers, **self._authorizations.get(_origin(url), {})})
            if response.status == HTTPStatus.UNAUTHORIZED:  # A token can also expire between layers.
                response.close()
                authorization = self._authorizations[_origin(url)] = await self._authenticate(response)
                response = await self._send(method, url, {**headers, **authorization})
            if response.status not in _REDIRECTS:
                return response
            url = _follow_redirect(response)
        raise aiohttp.TooManyRedirects(response.request_info, ())

    async def _authenticate(self, refusal: aiohttp.ClientResponse) -> dict[str, str]:
        """Return the header that answers a challenge."""
        login = self._login if _origin(refusal.url) == _origin(self._url) else None
        bearer = parse_challenges(", ".join(refusal.headers.getall("WWW-Authenticate", ()))).get("bearer")
        if bearer is None:
            return _password_header(login, refusal.url)
        query = {"service": bearer.get("service", ""), "scope": f"repository:{self._repository}:pull"}
        if re.fullmatch(r"repository:\S+:pull", bearer.get("scope", "")):  # A redirect can lead to another repository.
            query["scope"] = bearer["scope"]
        realm = URL(bearer.get("realm", ""))
        headers = _password_header(login, realm)
        if login is not None and login[0] == IDENTITY_TOKEN_USER:
            form = {**query, "grant_type": "refresh_token", "refresh_token": login[1], "client_id": "blixard"}
            response = await self._send("POST", realm, {}, form)
        else:
            response = await self._send("GET", realm.update_query(query), headers)
        for _ in range(MAX_REDIRECTS):
            if response.status in _REDIRECTS:
                url = _follow_redirect(response)
                response = await self._send("GET", url, headers if _origin(url) == _origin(realm) else {})
        async with response:
            await self._check_status(response, "a token")
            token = decode_document(await read_document(response), _TokenResponse, "the token")
        return {"Authorization": f"Bearer {token.token or token.access_token}"}

    async def _send(
        self, method: str, url: URL, headers: Mapping[str, str], form: Mapping[str, str] | None = None
    ) -> aiohttp.ClientResponse:
        async def send_via(proxy: str | None) -> aiohttp.ClientResponse:
            session = self._direct if proxy is None else self._proxied
            return await session.request(method, url, headers=headers, data=form, proxy=proxy, allow_redirects=False)

        *preferred, last = await self._find_routes(url)
        for route in preferred:
            try:
                return await send_via(route)
            except CONNECTION_ERRORS as error:
                if isinstance(error, aiohttp.ClientSSLError):
                    raise
        return await send_via(last)

    async def _find_routes(self, url: URL) -> tuple[str | None, ...]:
        """Return the proxies to try. A host that may not be proxied is left to the check of direct connections."""
        name, port = url.raw_host or "", url.port or 0
        # The proxy resolves names itself, so only TLS keeps a redirect from reaching a private service through it.
        is_safe = url.scheme == "https" or any((host.name, host.port) == (name, port) for host in self._hosts)
        if not is_safe or (proxy := find_worker_proxy(url.scheme, name, port)) is None:
            return (None,)
        addresses: list[IpAddress] = []
        with contextlib.suppress(OSError):  # On some networks, only the proxy can resolve public names.
            addresses = await resolve(name, port)
        if not all(is_allowed(address, port, self._hosts) for address in addresses):
            return (None,)
        return order_routes(proxy, url.scheme, addresses)

    def _create_socket(self, address_info: tuple[Any, ...]) -> socket.socket:
        address, port = address_info[4][:2]
        if not is_allowed(ipaddress.ip_address(address), port, self._hosts):
            self._refused.append(f"{address}:{port}")
            raise PermissionError("the address is private")
        return socket.socket(*address_info[:3])

    async def _check_status(self, response: aiohttp.ClientResponse, what: str) -> None:
        status = response.status
        if status in {HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT}:
            return
        message = f"{response.url.host} responded to the request for {what} with HTTP {status}"
        message += await self._read_reason(response)
        advice = f"{'check' if self._login else 'log in with'} {LOGIN_SECRETS}"
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            if (delay := _parse_retry_after(response.headers.get("Retry-After", ""))) > MAX_RETRY_AFTER:
                raise ImageBuildFailed(
                    f"{message}; try again in {format_duration(delay)}, or {advice}", hint=_LOGIN_HINT
                )
            await asyncio.sleep(delay)
            raise ImageUnavailable(message)
        if status == HTTPStatus.REQUEST_TIMEOUT or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            raise ImageUnavailable(message)
        if status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
            raise ImageBuildFailed(f"{message}; check the name, or {advice}", hint=_LOGIN_HINT)
        if status == HTTPStatus.NOT_FOUND:
            raise MissingFromRegistry(f"{message}; check the name and tag")
        raise ImageBuildFailed(message)

    async def _read_reason(self, response: aiohttp.ClientResponse) -> str:
        """Return the registry's own message in parentheses, without any credentials that it repeats."""
        try:
            body = decode_document(await read_document(response), _ErrorBody, "the error")
        except (ImageBuildFailed, *CONNECTION_ERRORS):
            return ""
        sent = response.request_info.headers.get("Authorization", "").partition(" ")[2]
        text = "; ".join(filter(None, (error.message or error.details for error in (body, *body.errors))))
        text = Masker([sent, *(self._login or ())[1:]]).mask(text)
        return f" ({' '.join(text[:MAX_REASON_CHARACTERS].split())})" if text else ""

    def _explain(self, error: Exception) -> Exception:
        """Translate an error without quoting it, since it can contain a signed URL or the proxy's password."""
        if isinstance(error, aiohttp.ClientConnectorCertificateError):
            return ImageBuildFailed(f"the certificate of {error.host} is not trusted: {error.certificate_error}")
        if isinstance(error, aiohttp.ClientHttpProxyError):
            kind = ImageUnavailable if error.status >= HTTPStatus.INTERNAL_SERVER_ERROR else ImageBuildFailed
            return kind(f"the worker's proxy responded with HTTP {error.status}; check HTTPS_PROXY and NO_PROXY")
        if isinstance(error, aiohttp.ClientSSLError) and not isinstance(error.os_error, ssl.SSLEOFError):
            return ImageBuildFailed(
                f"the TLS handshake with {error.host}:{error.port} failed: {getattr(error.os_error, 'reason', '')}",
                hint=f"if the registry does not use TLS, write the base as http://{self._url.authority}/NAME",
            )
        if (
            self._refused
            and isinstance(error, aiohttp.ClientConnectorError)
            and isinstance(error.os_error, PermissionError)
        ):
            # Prefer IPv4, since only IPv4 addresses can be allowed.
            address = min(self._refused, key=lambda each: each.count(":"))
            return ImageBuildFailed(f"{error.host} has a private address; allow it with --build-host {address}")
        if isinstance(error, CONNECTION_ERRORS):
            is_proxy = isinstance(error, aiohttp.ClientProxyConnectionError)
            peer = "the worker's proxy" if is_proxy else f"the registry {self._url.authority}"
            return ImageUnavailable(
                f"{peer} is unreachable: {getattr(error, 'strerror', None) or type(error).__name__}"
            )
        return ImageBuildFailed(f"the registry sent an invalid response ({type(error).__name__})")


def parse_challenges(header: str) -> dict[str, dict[str, str]]:
    """Return the parameters of each scheme in a WWW-Authenticate header. Names are in lowercase."""
    challenges: dict[str, dict[str, str]] = {}
    parameters: dict[str, str] = {}
    for name, equals, quoted, bare in _CHALLENGE_PART.findall(header):
        if equals:
            parameters.setdefault(name.lower(), bare or re.sub(r"\\(.)", r"\1", quoted))
        else:
            parameters = challenges.setdefault(name.lower(), {})
    return challenges


async def read_document(response: aiohttp.ClientResponse) -> bytes:
    data = bytearray()
    async for chunk in response.content.iter_any():
        data += chunk
        if len(data) > MAX_DOCUMENT_BYTES:
            raise ImageBuildFailed(f"the registry sent a document of more than {MAX_DOCUMENT_BYTES // MIB} MiB")
    return bytes(data)


def _origin(url: URL) -> tuple[str, str | None, int | None]:
    return url.scheme, url.host, url.port


def _follow_redirect(response: aiohttp.ClientResponse) -> URL:
    """Close a redirect and return its target, without normalizing it: that would invalidate a signed URL."""
    response.close()
    return response.url.join(URL(response.headers.get("Location", "").replace(" ", "%20"), encoded=True))


def _password_header(login: tuple[str, str] | None, url: URL) -> dict[str, str]:
    if login is None:
        return {}
    if url.absolute and url.scheme != "https" and not is_loopback(url.host or ""):
        raise ImageBuildFailed(f"refusing to send the password to {url.host} without HTTPS")
    return {"Authorization": format_basic_auth(*login)}


def _parse_retry_after(value: str) -> float:
    with contextlib.suppress(ValueError, OverflowError):
        if value.isdigit():
            return float(int(value))
        return max(0, round(email.utils.parsedate_to_datetime(value).timestamp() - time.time()))
    return 0
