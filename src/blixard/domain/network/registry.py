"""References to base images: in an OCI registry, or in an OCI layout or archive on the worker."""

from __future__ import annotations

import posixpath
import re

import msgspec

from blixard.domain.grants import Grants
from blixard.domain.network.address import is_loopback
from blixard.domain.network.host import Host, parse_host
from blixard.errors import InvalidRequest

DOCKER_HUB = "registry-1.docker.io"
DIGEST = r"sha256:[0-9a-f]{64}"
LOGIN_SECRETS = "the build secrets REGISTRY_USERNAME and REGISTRY_PASSWORD"
MAX_REFERENCE_CHARACTERS = 1024
_TAG = r"\w[\w.-]{0,127}"
_COMPONENT = r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*"
_REMOTE = re.compile(rf"({_COMPONENT}(?:/{_COMPONENT})*)(?::({_TAG}))?(?:@({DIGEST}))?", re.ASCII)
_LOCAL = re.compile(rf"(/[^\0]+?)(?::({_TAG}))?", re.ASCII)
ARCHIVE_SUFFIX = r"\.(?:tar(?:\.\w+)?|tgz)"
_NAMED_IN_ARCHIVE = re.compile(rf"(/[^\0]+?{ARCHIVE_SUFFIX}):(\w[\w./:-]*)", re.ASCII)
_HINT = "use [REGISTRY/]NAME[:TAG][@DIGEST], such as python:3.13-slim, or the absolute path of a layout or archive"


class RegistryImage(msgspec.Struct, frozen=True):
    """An image in a registry. ``version`` is a digest or a tag."""

    scheme: str
    host: Host
    repository: str
    version: str


class LocalImage(msgspec.Struct, frozen=True):
    """An OCI layout or ``docker save`` archive. ``tag`` selects one of several images by tag, name or both."""

    path: str
    tag: str | None = None


def parse_base(text: str) -> RegistryImage | LocalImage:
    """Parse a reference as Docker does, or ``/PATH[:NAME][:TAG]``. Raises ``InvalidRequest``.

    Registries use HTTPS, except on loopback. A leading ``http://`` or ``https://`` overrides that.
    """
    if "@" in text.rpartition("/")[0] and not text.startswith("/"):
        hint = f"store the credentials in {LOGIN_SECRETS}"
        raise InvalidRequest("the base image reference must not contain credentials", field="image.base", hint=hint)
    invalid = InvalidRequest(f"{text[:200]!r} is not a valid base image", field="image.base", hint=_HINT)
    if len(text) > MAX_REFERENCE_CHARACTERS:
        raise invalid
    if local := _NAMED_IN_ARCHIVE.fullmatch(text) or _LOCAL.fullmatch(text):
        if posixpath.normpath(local[1]) != local[1] or local[1].startswith("//"):
            raise invalid
        return LocalImage(local[1], local[2])
    scheme, _, rest = text.rpartition("://")
    registry, slash, name = rest.partition("/")
    if not scheme and not (slash and (registry == "localhost" or "." in registry or ":" in registry)):
        registry, name = DOCKER_HUB, rest
    remote = _REMOTE.fullmatch(name)
    if remote is None or scheme not in {"", "http", "https"} or registry.startswith("."):
        raise invalid
    host, _, port = registry.partition(":")
    host = {"localhost": "127.0.0.1", "docker.io": DOCKER_HUB, "index.docker.io": DOCKER_HUB}.get(host, host)
    scheme = scheme or ("http" if is_loopback(host) else "https")
    repository = f"library/{remote[1]}" if host == DOCKER_HUB and "/" not in remote[1] else remote[1]
    address = parse_host(f"{host}:{port or (443 if scheme == 'https' else 80)}", field="image.base")
    return RegistryImage(scheme, address, repository, remote[3] or remote[2] or "latest")


def parse_registry(text: str) -> Host | None:
    """Parse a registry's address or URL, as ``docker login`` accepts it. Return None if it is invalid."""
    scheme, separator, rest = text.rpartition("://")
    address = rest.partition("/")[0]
    try:
        image = parse_base(f"{scheme}{separator}{address}/any/name")
    except InvalidRequest:
        return None
    return image.host if isinstance(image, RegistryImage) and image.repository == "any/name" else None


def base_grants(text: str) -> Grants:
    """Return the access that a worker needs to fetch a base image, which a job's namespace must be allowed."""
    base = parse_base(text)
    if isinstance(base, LocalImage):
        return Grants(read=(base.path,))
    return Grants(hosts=(f"{base.host.name}:{base.host.port}",))
