"""Read the worker's own package indexes from its configuration of uv and pip."""

from __future__ import annotations

import configparser
import os
import re
import sys
import tomllib
from pathlib import Path
from urllib.parse import quote, urlsplit

import msgspec

from blixard.domain.values.dependency_files import PackageIndex, list_indexes
from blixard.errors import ImageBuildFailed

_PIP_OPTION = re.compile(r"(?i)(pip_)?((extra.)?index.url|no.index|find.links)")
_LOGIN = re.compile(r"://[^/\s]*@")


def read_uv_indexes() -> list[PackageIndex]:
    """Return the indexes in uv's variables and files, with logins in their URLs. Raises ``ImageBuildFailed``."""
    indexes = []
    for variable in ("UV_INDEX", "UV_EXTRA_INDEX_URL", "UV_DEFAULT_INDEX", "UV_INDEX_URL"):
        for entry in os.environ.get(variable, "").split():
            name, url = entry.split("=", 1) if re.match(r"[\w.-]+=", entry) else ("", entry)
            index = PackageIndex(url, name, default=variable in {"UV_DEFAULT_INDEX", "UV_INDEX_URL"})
            indexes.append(_complete(index, Path()))
    for path in _list_uv_files():
        try:
            indexes += [
                _complete(each, path.parent) for each in list_indexes(tomllib.loads(path.read_text("utf-8-sig")))
            ]
        except (OSError, ValueError, TypeError, AttributeError) as error:
            raise ImageBuildFailed(f"cannot read the worker's {path}: {error}", hint="correct the file") from error
    return indexes


def _complete(index: PackageIndex, directory: Path) -> PackageIndex:
    """Return the index with an absolute URL, which includes the login from uv's variables."""
    url = index.url if "://" in index.url else (directory / index.url).absolute().as_uri()
    prefix = f"UV_INDEX_{to_variable(index.name)}"
    if password := os.environ.get(f"{prefix}_PASSWORD"):
        username = quote(os.environ.get(f"{prefix}_USERNAME", ""), safe="") or urlsplit(url).username or ""
        url = strip_login(url).replace("://", f"://{username}:{quote(password, safe='')}@", 1)
    return msgspec.structs.replace(index, url=url)


def describe_worker_indexes() -> str:
    """Return a text that changes with the worker's indexes. It has no passwords, and is faster than asking pip."""
    directories = _list_config_directories()
    paths = [*(each / "pip/pip.conf" for each in directories), "/etc/pip.conf", Path(sys.prefix, "pip.conf")]
    paths += [os.path.expanduser("~/.pip/pip.conf"), os.environ.get("PIP_CONFIG_FILE", "")]  # noqa: PTH111 -- never raises
    options = sorted(item for item in os.environ.items() if item[0].startswith("PIP_"))
    for path in paths:
        parser = configparser.RawConfigParser()
        try:
            parser.read(str(path))
        except configparser.Error, ValueError:  # The build reports it.
            options.append(("index-url", "invalid"))
        else:
            options += [item for section in parser.values() for item in section.items()]
    described = [f"{name}={value}" for name, value in options if _PIP_OPTION.fullmatch(name)]
    return strip_login("\n".join([*map(repr, read_uv_indexes()), *described]))


def strip_login(text: str) -> str:
    return _LOGIN.sub("://", text)


def to_variable(name: str) -> str:
    """Return an index's name as it appears in environment variables."""
    return re.sub(r"[^A-Z0-9]", "_", name.upper())


def _list_uv_files() -> list[Path]:
    if chosen := os.environ.get("UV_CONFIG_FILE"):
        return [Path(chosen)]
    if os.environ.get("UV_NO_CONFIG", "").lower() in {"1", "true", "yes", "on"}:
        return []
    user, *system = (each / "uv/uv.toml" for each in (*_list_config_directories(), Path("/etc")))
    return [*filter(os.path.isfile, [user]), *[*filter(os.path.isfile, system)][:1]]


def _list_config_directories() -> list[Path]:
    user = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")  # noqa: PTH111 -- never raises
    return list(map(Path, [user, *(os.environ.get("XDG_CONFIG_DIRS") or "/etc/xdg").split(":")]))
