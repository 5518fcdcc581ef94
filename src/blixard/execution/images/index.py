"""Choose the package indexes of a build, and describe them to uv, which does not read pip's configuration."""

from __future__ import annotations

import contextlib
import ipaddress
import posixpath
import socket
import ssl
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from secrets import token_hex
from urllib.parse import unquote, urlsplit

import msgspec

from blixard.domain.image import Image, get_url_host, group_index_secrets
from blixard.domain.network.host import PIP, is_public_address
from blixard.domain.values.dependency_files import PROJECT, DependencyFiles, PackageIndex, Table
from blixard.errors import ImageBuildFailed, InvalidRequest
from blixard.execution.backends.network.package_index import PipConfig, read_pip_config
from blixard.execution.images.worker_indexes import read_uv_indexes, strip_login, to_variable

CERTIFICATES = "/run/blixard/certificates.pem"
_NO_INDEX = PipConfig((), (), (), ())


class BuildIndex(msgspec.Struct, frozen=True, kw_only=True):
    """The hosts, settings and files that uv needs. Only ``logins``, which holds variables, has credentials."""

    hosts: tuple[str, ...]
    urls: list[str]
    """The indexes that are searched, in order."""
    settings: Table
    logins: dict[str, str]
    files: dict[Path, str]
    problem: str | None
    """Why there is no default index, if so."""

    @property
    def environment(self) -> dict[str, str]:
        return {"SSL_CERT_FILE": CERTIFICATES} if CERTIFICATES in self.files.values() else {}

    @property
    def pip_options(self) -> dict[str, str]:
        """The options that describe the indexes to pip in a build command."""
        options = {
            "index-url": " ".join(self.urls[-1:]),
            "extra-index-url": " ".join(self.urls[:-1]),
            "trusted-host": " ".join(self.settings["allow-insecure-host"]),
            "cert": self.environment.get("SSL_CERT_FILE"),
        }
        return {name: value for name, value in options.items() if value}


def find_index(
    image: Image, setting: str, secrets: Mapping[str, str], files: DependencyFiles | None = None
) -> BuildIndex:
    """Return the indexes of the image and its files, and then the worker's, unless they replace its default index."""
    files = files or DependencyFiles()
    named = _list_named(image, files)
    granted = [*image.hosts, *filter(None, [get_url_host(image.index or "")])]
    urls = (*(each.url for each in named), *files.registries)
    named_urls = {_normalize(url) for url in urls if get_url_host(url) in granted}  # Files grant no access.
    own, pip, problem = _find_own(setting, needs_pip=PIP in image.hosts or any("https:" in url for url in named_urls))
    uses_own = not any(each.default for each in named)
    used = [each for each in own if (uses_own and not each.explicit) or _normalize(each.url) in named_urls]
    searched = [each for each in (*named, *(own if uses_own else ())) if not each.explicit]
    searched = [*(each for each in searched if not each.default), *[each for each in searched if each.default][:1]]
    links = list(map(strip_login, pip.links)) if uses_own else []

    # The operator chose the worker's own indexes, so they may have private addresses.
    hosts = [*filter(None, map(get_url_host, [*(_normalize(each.url) for each in used), *links]))]
    hosts += pip.hosts() if PIP in image.hosts else ()
    if pip.pypi and get_url_host(pip.pypi) in (*hosts, *granted):
        hosts.append(get_url_host(pip.pypi_files))
    hosts += [address for host in hosts for address in _find_private_addresses(host)]

    mounts = {}
    if certificates := pip.certificate or ssl.get_default_verify_paths().cafile:
        mounts[Path(certificates)] = CERTIFICATES
    entries = []
    for each in searched:
        url = _normalize(each.url)
        if url.startswith("file:") and each in own:
            url = mounts.setdefault(Path(unquote(urlsplit(url).path)).resolve(), f"/run/blixard/index{len(mounts)}")
        elif not get_url_host(url):
            url = posixpath.normpath(posixpath.join(PROJECT, files.directory, url))
            if not any(f"{PROJECT}/{name}".startswith(f"{url}/") for name in files.contents):
                continue  # It is relative to a parent directory, whose settings uv finds.
        entries.append(PackageIndex(url, default=each.default, format=each.format))

    # A password rules out source builds, which a base is often chosen for.
    shared = _find_logins(used) if image.base is None and image.index is None else {}
    variables: dict[str, str] = {}
    for url, login in (shared | _find_logins(named) | _assign_secrets(image, files, secrets)).items():
        name = token_hex(16).upper()  # It must not be guessable, because uv expands variables in requirements.
        entries.append(PackageIndex(url, name, explicit=True))
        variables |= {f"UV_INDEX_{name}_USERNAME": login[0], f"UV_INDEX_{name}_PASSWORD": login[1]}
    # The files cannot turn off verification for a host that gets the worker's password.
    trustable = {host.rpartition(":")[0] for host in granted} - {urlsplit(url).hostname for url in shared}
    trusted = [host for host in files.trusted_hosts if urlsplit(f"//{host.split('://')[-1]}").hostname in trustable]
    settings = {"index": entries, "find-links": links, "allow-insecure-host": [*pip.trusted, *trusted]}
    return BuildIndex(
        hosts=tuple(host for host in dict.fromkeys([*hosts, *granted]) if host != PIP),
        urls=list(dict.fromkeys(each.url for each in entries if not each.explicit)),
        settings=msgspec.to_builtins(settings),
        logins=variables,
        files=mounts,
        problem=None if any(each.default for each in searched) else problem,
    )


def list_lock_indexes(files: DependencyFiles, setting: str) -> list[Table]:
    """Return the worker's indexes that a current lock may use besides the project's. Blocks."""
    settings = (table.get("tool", {}).get("uv", table) for table in files.tables.values())
    # If no index is configured, uv accepts any, so a worker's mirror does not invalidate a lock.
    if not (files.indexes or any("find-links" in each for each in settings)):
        return []
    has_default = any(each.default for each in files.indexes)
    own = _find_own(setting, needs_pip=False)[0]
    return [{"url": strip_login(each.url)} for each in own if not (has_default and each.default)]


def _list_named(image: Image, files: DependencyFiles) -> list[PackageIndex]:
    """Return the indexes of the image and its files. A lock's only index also serves additional packages."""
    named = [*([PackageIndex(image.index, default=True)] if image.index else []), *files.indexes]
    match files.registries:
        case [only] if get_url_host(only) and image.index is None:
            declared = [each for each in named if _normalize(each.url) == only]
            if all(each.explicit for each in declared):
                is_default = not declared and not any(each.default for each in named)
                named.append(
                    PackageIndex(only, default=is_default, format=declared[0].format if declared else "simple")
                )
    return named


def _find_own(setting: str, *, needs_pip: bool) -> tuple[list[PackageIndex], PipConfig, str]:
    """Return the worker's indexes, pip's configuration, and the explanation for a missing default index."""
    own = [PackageIndex(setting, default=True)] if setting else read_uv_indexes()
    has_default = any(each.default for each in own)
    pip, problem = _NO_INDEX, "this worker has no package index"
    if needs_pip or not has_default or any(each.url.startswith("https:") for each in own):
        read_pip_config.cache_clear()  # The configuration may have been corrected.
        try:
            pip = read_pip_config()
        except InvalidRequest as error:
            problem = error.message
    if has_default:
        return own, msgspec.structs.replace(pip, links=()), problem
    # uv takes a package from the first index that has it, so PyPI must not come before a private one.
    urls = sorted([*pip.urls[1:], *pip.urls[:1]], key=lambda url: urlsplit(url).hostname == urlsplit(pip.pypi).hostname)
    return [*own, *(PackageIndex(url, default=url == urls[-1]) for url in urls)], pip, problem


def _find_logins(indexes: Sequence[PackageIndex]) -> dict[str, tuple[str, str]]:
    return {
        _normalize(each.url): (unquote(parts.username or ""), unquote(parts.password or ""))
        for each in indexes
        if (parts := urlsplit(each.url)).username or parts.password
    }


def _assign_secrets(image: Image, files: DependencyFiles, secrets: Mapping[str, str]) -> dict[str, tuple[str, str]]:
    """Return the login of each index that a secret names. Other secrets serve the image's index, or its only one."""
    declared = [each for each in files.indexes if get_url_host(each.url)]
    remote = set(filter(get_url_host, files.registries)) or {_normalize(each.url) for each in declared}
    by_name = {to_variable(urlsplit(url).hostname or ""): url for url in sorted(remote)}
    by_name |= {to_variable(each.name): each.url for each in declared if each.name}
    if image.index and files.is_locked:  # It replaces the lock's indexes.
        by_name.clear()
    fallback = image.index or (min(remote) if len(remote) == 1 else None)
    found: dict[str, dict[str, str]] = {}
    for name, values in group_index_secrets(secrets).items():
        if (url := by_name.get(name, fallback)) is None or found.setdefault(url, {}).keys() & values.keys():
            choices = " or ".join(f"{each}_INDEX_PASSWORD" for each in by_name)
            raise ImageBuildFailed(
                "it is unclear to which index a build secret belongs",
                hint=f"name it after its index: {choices}" if choices else "specify the index with --index",
            )
        found[url] |= values
    return {
        _normalize(url): (values.get("USERNAME") or unquote(urlsplit(url).username or "__token__"), values["PASSWORD"])
        for url, values in found.items()
        if "PASSWORD" in values
    }


def _normalize(url: str) -> str:
    return strip_login(url).replace("://localhost:", "://127.0.0.1:").rstrip("/")


def _find_private_addresses(host: str) -> Iterator[str]:
    name, _, port = host.rpartition(":")
    with contextlib.suppress(OSError):  # the build reports a name that cannot be resolved
        for address in socket.gethostbyname_ex(name)[2]:
            if not is_public_address(ipaddress.ip_address(address)):
                yield f"{address}:{port}"
