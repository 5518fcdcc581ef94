"""Choose the package index of a build, and describe it to uv, which does not read pip's configuration."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import socket
import ssl
from collections.abc import Iterator, Mapping
from pathlib import Path
from urllib.parse import unquote, urlsplit

import msgspec

from blixard.domain.image import Image, find_credentials
from blixard.domain.network.host import PIP, is_public_address
from blixard.errors import InvalidRequest
from blixard.execution.backends.network.package_index import PipConfig, read_pip_config

CERTIFICATES = "/run/blixard/certificates.pem"
_NO_INDEX = PipConfig((), (), (), ())


class BuildIndex(msgspec.Struct, frozen=True, kw_only=True):
    """The hosts, variables and files that uv needs. ``logins`` holds the variables with credentials."""

    hosts: tuple[str, ...]
    environment: dict[str, str]
    logins: dict[str, str]
    files: dict[Path, str]
    problem: str


def find_index(image: Image, setting: str, secrets: Mapping[str, str]) -> BuildIndex:
    """Return the image's index, or else the worker's: from its settings, uv's variables or pip's configuration."""
    own = setting or os.environ.get("UV_DEFAULT_INDEX") or os.environ.get("UV_INDEX_URL")
    url = image.index or own
    pip, problem = _NO_INDEX, "this worker has no package index"
    if not url or url.startswith("https:") or PIP in image.hosts:
        read_pip_config.cache_clear()  # The configuration may have been corrected.
        try:
            pip = read_pip_config()
        except InvalidRequest as error:
            problem = error.message
    index = msgspec.structs.replace(pip, urls=(url,), links=()) if url else pip
    urls = [urlsplit(each.replace("://localhost:", "://127.0.0.1:")) for each in index.urls if each.startswith("http")]
    public = [parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl() for parts in urls]
    hosts = [*msgspec.structs.replace(index, urls=tuple(public)).hosts(), *(pip.hosts() if PIP in image.hosts else ())]
    # The operator chose the worker's own index, so it may have private addresses. Lock files often name it too.
    own_urls = {each.rstrip("/") for each in ((own,) if own else pip.urls)}
    if image.index is None or image.index.rstrip("/") in own_urls:
        hosts += [address for host in hosts for address in _find_private_addresses(host)]

    logins = {}
    username, password = find_credentials(secrets, "INDEX")
    for number, parts in enumerate(urls):
        # uv runs the base image's interpreter, which could save the worker's password where jobs can read it.
        if (password or parts.username) and (image.index or image.base is None):
            logins[f"UV_INDEX_I{number}_USERNAME"] = username or unquote(parts.username or "__token__")
            logins[f"UV_INDEX_I{number}_PASSWORD"] = password or unquote(parts.password or "")

    named = [f"i{number}={each}" for number, each in enumerate(public)]
    certificates = index.certificate or ssl.get_default_verify_paths().cafile
    environment = {
        "UV_DEFAULT_INDEX": " ".join(named[:1]),
        "UV_INDEX": " ".join(named[1:]),
        "UV_FIND_LINKS": ",".join(dict(index.environment()).get("PIP_FIND_LINKS", "").split()),
        "UV_INSECURE_HOST": " ".join(index.trusted),
        "SSL_CERT_FILE": CERTIFICATES if certificates else "",
    }
    return BuildIndex(
        hosts=tuple(host for host in dict.fromkeys([*hosts, *image.hosts]) if host != PIP),
        environment={name: value for name, value in environment.items() if value},
        logins=logins,
        problem=problem,
        files={Path(certificates): CERTIFICATES} if certificates else {},
    )


def _find_private_addresses(host: str) -> Iterator[str]:
    name, _, port = host.rpartition(":")
    with contextlib.suppress(OSError):  # the build reports a name that cannot be resolved
        for address in socket.gethostbyname_ex(name)[2]:
            if not is_public_address(ipaddress.ip_address(address)):
                yield f"{address}:{port}"
