"""Images: the packages, Python version and base system that a job finds installed."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal
from urllib.parse import urlsplit

import msgspec

from blixard.domain.grants import Grants
from blixard.domain.network.host import check_hosts, credential_names, parse_host
from blixard.domain.network.registry import base_grants, parse_base
from blixard.domain.rules.limits import MIB
from blixard.domain.secret import check_granted_secrets
from blixard.domain.values.json_view import JsonView
from blixard.errors import InvalidRequest, LimitExceeded

MAX_PACKAGES = 1_000
MAX_LOCK_BYTES = 4 * MIB
MAX_BUILD_COMMANDS = 100
BUILDING_IMAGE = "building its image"
"""The start of the progress note of a job that waits for its image."""
PIN_FUNCTION = "blixard.domain.image:ImagePins"
"""A job for this function runs no code. Its worker resolves and builds the image afresh, and returns ``ImagePins``."""
INDEX_STRATEGIES = ("first-index", "unsafe-first-match", "unsafe-best-match")
PASSWORD_HINT = (
    "store an index's password or token with `blixard secret set INDEX_PASSWORD`, and add --build-secret "  # noqa: S105 -- a hint
    "INDEX_PASSWORD (in Python: secrets)"
)

_PROJECT_FILE = re.compile(r"(uv\.lock|\.toml)$")
_DIGEST = re.compile(r"[0-9a-f]{64}")
_VERSION = re.compile(r"\d{1,3}(\.\d{1,3}){0,2}")
_HASH = re.compile(r"\s+--hash[= ]\s*(\w+:[0-9a-fA-F]+)(?=\s|$)")
_COMMENT = re.compile(r"(^|\s)#.*")
_USER_INFO = re.compile(r"://[^/\s]*@")
_CREDENTIAL = re.compile(r"\w*?(INDEX|REGISTRY)\w*_(USERNAME|PASSWORD)")
_ARCHIVES = (".whl", ".zip", ".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz")
_PORTS = {"http": 80, "https": 443}
_REQUIREMENT_HINTS = {
    r"ssh://": "builds have no SSH keys; use git+https://",
    rf"{_USER_INFO.pattern}|\$": PASSWORD_HINT,
    r"^[-./~]| --|file:|\.whl$|^[\w+]+://": "put it in a requirements file, and specify that with --requirements",
    "": "specify a package from an index, such as pandas>=2",
}


class Image(msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """What a job finds installed. A worker builds an image once, in a sandbox, and mounts it read-only."""

    packages: Sequence[str] = ()
    """Requirements in the format of PEP 508, such as ``pandas>=2``."""
    lock: str | None = None
    """The path of a dependency file, such as ``pyproject.toml`` or ``uv.lock``. In a spec, the digest of a blob."""
    python: str | None = None
    """A Python version or range, such as ``3.13`` or ``>=3.12``. None selects the worker's Python."""
    base: str | None = None
    """An OCI image that replaces the worker's system."""
    commands: Sequence[str] = ()
    """Shell commands that run as user 0 in the base, before the packages are installed."""
    index: str | None = None
    """The URL of the package index. None selects the worker's index."""
    hosts: Sequence[str] = ()
    """Additional hosts that the build may reach, each as ``HOST:PORT``."""
    secrets: Sequence[str] = ()
    """Names of the secrets that log in to the index or registry, such as ``INDEX_PASSWORD``. Jobs never see them."""
    files: str | None = None
    """The digest of a snapshot from which persistent sandboxes start."""
    if_missing: bool = False
    """Use the worker's own Python if it meets the requirements."""
    requirements: Sequence[str] = ()
    """The paths of more dependency files. In a spec, their names: ``lock`` then has the files, not a plain list."""
    extras: Sequence[str] = ()
    """The project's optional dependencies to install."""
    groups: Sequence[str] = ()
    """The project's dependency groups to install, in addition to its default groups."""
    dev: bool = True
    """Whether the default groups include ``dev``."""
    index_strategy: str | None = None
    """How uv chooses among several indexes. By default, the first index that has a package supplies it."""

    def __post_init__(self) -> None:
        for field in ("packages", "commands", "hosts", "secrets", "requirements", "extras", "groups"):
            value = getattr(self, field)
            if field == "requirements" and isinstance(value, list | tuple):
                value = [os.fspath(path) for path in value]
            if isinstance(value, str) or not isinstance(value, Sequence) or not all(isinstance(v, str) for v in value):
                raise TypeError(f"{field} must be a list of strings")
            msgspec.structs.force_setattr(self, field, tuple(value))
        for field in ("lock", "python", "base", "index", "index_strategy"):
            if isinstance(value := getattr(self, field), os.PathLike):
                msgspec.structs.force_setattr(self, field, os.path.abspath(value))  # noqa: PTH100 -- keeps symlinks
            elif not isinstance(value, str | None):
                raise TypeError(f"{field} must be a string")

    @property
    def lock_path(self) -> str | None:
        """The path of the lock, if a client has yet to upload it."""
        return None if self.lock is None or _DIGEST.fullmatch(self.lock) else self.lock

    @property
    def local_files(self) -> tuple[str, ...]:
        """The paths of all dependency files, if a client has yet to upload them."""
        if self.lock is None:
            return tuple(self.requirements)
        return () if self.lock_path is None else (self.lock, *self.requirements)

    def with_absolute_paths(self) -> Image:
        """Return the image with its local files and base made independent of the current directory."""
        paths = {"lock": self.lock_path, "base": self.base if (self.base or "").startswith((".", "~")) else None}
        absolute = {field: _make_absolute(path) for field, path in paths.items() if path}
        requirements = tuple(map(_make_absolute, self.requirements)) if self.local_files else self.requirements
        return msgspec.structs.replace(self, **absolute, requirements=requirements)

    def blobs(self) -> list[str]:
        """Return the digests of the blobs that the image needs."""
        return [digest for digest in (self.lock, self.files) if digest is not None]

    def grants(self) -> Grants:
        """Return what the build accesses beyond the worker's own index."""
        index = () if self.index is None else (get_index_host(self.index),)
        base = Grants() if self.base is None else base_grants(self.base)
        return Grants(read=base.read, hosts=tuple(dict.fromkeys((*self.hosts, *index, *base.hosts))))


def _make_absolute(path: str) -> str:
    return os.path.abspath(os.path.expanduser(path))  # noqa: PTH100, PTH111 -- keeps symlinks


class ImagePins(msgspec.Struct, frozen=True, kw_only=True):
    """What an image resolved to. ``lock`` is the text of its requirements, and ``size`` is in bytes."""

    python: str | None = None
    base: str | None = None
    lock: str | None = None
    packages: dict[str, str] = {}
    size: int = 0
    notes: list[str] = []

    def apply(self, image: Image) -> Image:
        """Return the image that every worker builds with these versions. ``lock`` must be stored as a blob."""
        lock = None if self.lock is None else hashlib.sha256(self.lock.encode()).hexdigest()
        return msgspec.structs.replace(image, packages=(), lock=lock, python=self.python, base=self.base)


class RequirementLine(msgspec.Struct, frozen=True):
    """A validated requirement. ``name`` is normalized, and ``str()`` gives its line in a requirements file."""

    name: str
    text: str
    hashes: tuple[str, ...] = ()
    url: str | None = None

    def __str__(self) -> str:
        return " --hash=".join((self.text, *self.hashes))


def check_image(image: Image) -> None:
    """Raise ``InvalidRequest`` or ``LimitExceeded`` for the first invalid field."""
    parse_packages(image.packages)
    for field, digest in (("lock", image.lock), ("files", image.files)):
        if digest is not None and not _DIGEST.fullmatch(digest):
            raise InvalidRequest(f"{field} must be the SHA-256 digest of a blob", field=f"image.{field}")
    if image.python is not None:
        python_range(image.python)
        if image.base is not None:
            raise InvalidRequest(
                "python cannot be combined with base: the base image provides Python",
                field="image.python",
                hint="remove python, and choose a base such as python:3.13-slim",
            )
    if image.base is not None:
        parse_base(image.base)
    _check_commands(image)
    _check_selection(image)
    if image.index is not None:
        get_index_host(image.index)
    try:
        check_hosts(image.hosts)
    except InvalidRequest as error:
        error.field = "image.hosts"
        raise
    if credential_names(image.hosts):
        raise InvalidRequest(
            "a build cannot use proxied credentials", field="image.hosts", hint="specify the host directly"
        )
    _check_secrets(image)


def _check_selection(image: Image) -> None:
    if image.requirements and image.lock is None:
        raise InvalidRequest(
            "the dependency files are not uploaded", field="image.requirements", hint="call client.images.upload()"
        )
    if (image.extras or image.groups or not image.dev) and not any(map(_PROJECT_FILE.search, image.requirements)):
        raise InvalidRequest(
            "extras and groups can be selected only from a project",
            field="image.extras",
            hint="add --requirements pyproject.toml (in Python: lock)",
        )
    for name in (*image.extras, *image.groups):
        if not re.fullmatch(r"\w[\w.-]*", name):
            raise InvalidRequest(f"{name[:80]!r} is not the name of an extra or group", field="image.extras")
    if image.index_strategy not in {None, *INDEX_STRATEGIES}:
        hint = f"use {' or '.join(INDEX_STRATEGIES)}"
        raise InvalidRequest("the index strategy is unknown", field="image.index_strategy", hint=hint)


def _check_commands(image: Image) -> None:
    if image.commands and image.base is None:
        raise InvalidRequest(
            "build commands require a base image", field="image.commands", hint="add a base, such as debian:13-slim"
        )
    if len(image.commands) > MAX_BUILD_COMMANDS:
        raise LimitExceeded(
            f"the image has {len(image.commands)} commands; the limit is {MAX_BUILD_COMMANDS} (MAX_BUILD_COMMANDS)",
            field="image.commands",
        )
    if any(not command.strip() or "\0" in command for command in image.commands):
        raise InvalidRequest("a build command is empty or contains a null character", field="image.commands")


def _check_secrets(image: Image) -> None:
    check_granted_secrets(image.secrets, {})
    purposes = set()
    for name in image.secrets:
        found = _CREDENTIAL.fullmatch(name)
        if found is None:
            raise InvalidRequest(
                f"the secret {name} is not used by the build",
                field="image.secrets",
                hint=(
                    "name the secret INDEX_PASSWORD, INDEX_USERNAME, REGISTRY_PASSWORD or REGISTRY_USERNAME, "
                    "optionally with a prefix"
                ),
            )
        if found[1] == "INDEX" and image.requirements:  # The files may name several indexes.
            continue
        field, value = ("index", image.index) if found[1] == "INDEX" else ("base", image.base)
        if value is None:
            raise InvalidRequest(f"the secret {name} is unused because the image has no {field}", field="image.secrets")
        if found.groups() in purposes:
            raise InvalidRequest(
                f"more than one secret provides the {' '.join(found.groups()).lower()}", field="image.secrets"
            )
        purposes.add(found.groups())


def find_credentials(secrets: Mapping[str, str], kind: Literal["INDEX", "REGISTRY"]) -> tuple[str | None, str | None]:
    """Return the user name and password for the index or registry from a build's secrets."""
    values = {found.groups(): value for name, value in secrets.items() if (found := _CREDENTIAL.fullmatch(name))}
    return values.get((kind, "USERNAME")), values.get((kind, "PASSWORD"))


def group_index_secrets(secrets: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Map the index name in each secret, such as CORP in ``CORP_INDEX_PASSWORD``, to its USERNAME and PASSWORD."""
    groups: dict[str, dict[str, str]] = {}
    for name, value in secrets.items():
        if (found := _CREDENTIAL.fullmatch(name)) and found[1] == "INDEX":
            index = re.sub(r"^(UV_)?INDEX(_|$)|_INDEX$", "", name.rpartition("_")[0])
            groups.setdefault(index, {})[found[2]] = value
    return groups


def get_url_host(url: str) -> str:
    """Return the ``HOST:PORT`` of an HTTP or HTTPS URL, which may start with ``git+``, or else an empty string."""
    try:
        parts = urlsplit(url.removeprefix("git+"))
        return f"{parts.hostname or ''}:{parts.port or _PORTS[parts.scheme]}" if parts.scheme in _PORTS else ""
    except ValueError:
        return ""


def get_index_host(url: str) -> str:
    """Return the ``HOST:PORT`` of an index. Raises ``InvalidRequest``, without repeating a password."""
    host = get_url_host(url)
    if not host or not url.isprintable() or " " in url:
        raise InvalidRequest(
            "the index is not an HTTP or HTTPS URL", field="image.index", hint="use https://HOST/simple"
        )
    if urlsplit(url).password is not None:
        raise InvalidRequest(
            "the index URL contains a password",
            field="image.index",
            hint=PASSWORD_HINT,
        )
    parse_host(host, field="image.index")
    return host


def python_range(python: str) -> str:
    """Return a Python version or range as version specifiers. Raises ``InvalidRequest``."""
    from packaging.specifiers import InvalidSpecifier, SpecifierSet  # Imported lazily: most jobs have no image.

    try:
        specifiers = str(SpecifierSet(f"=={python}.*" if _VERSION.fullmatch(python) else python))
    except InvalidSpecifier:
        specifiers = ""
    if not specifiers or "===" in specifiers:
        raise InvalidRequest(
            f"{python[:80]!r} is not a Python version or range", field="image.python", hint="use 3.13 or >=3.12"
        )
    return specifiers


def parse_packages(packages: Iterable[str]) -> list[RequirementLine]:
    """Validate an image's packages. Raises ``InvalidRequest`` or ``LimitExceeded``."""
    return _parse((("", package) for package in packages), "image.packages")


def parse_requirements(text: str) -> list[RequirementLine]:
    """Validate a lock. Raises ``InvalidRequest`` with the line, or ``LimitExceeded``."""
    if len(text.encode(errors="replace")) > MAX_LOCK_BYTES:
        raise LimitExceeded(
            f"the requirements are larger than {MAX_LOCK_BYTES // MIB} MiB (MAX_LOCK_BYTES)", field="image.lock"
        )
    return _parse(((f"line {number}: ", line) for number, line in split_requirements(text)), "image.lock")


def split_requirements(text: str) -> Iterator[tuple[int, str]]:
    """Yield the numbered entries of a requirements file, with continued lines joined and comments removed."""
    parts: list[str] = []
    for number, line in enumerate([*text.removeprefix("\ufeff").splitlines(), ""], 1):
        content = _COMMENT.sub("", line).strip()
        parts.append(content.removesuffix("\\").strip())
        if not content.endswith("\\"):
            if entry := " ".join(parts).strip():
                yield number - len(parts) + 1, entry
            parts.clear()


def format_requirements(lines: Iterable[RequirementLine]) -> str:
    """Return the text of a lock, without the comments of its source, which may contain passwords."""
    return "".join(f"{line}\n" for line in lines)


def _parse(entries: Iterable[tuple[str, str]], field: str) -> list[RequirementLine]:
    lines: list[RequirementLine] = []
    for place, entry in entries:
        if len(lines) == MAX_PACKAGES:
            raise LimitExceeded(f"the image has more than {MAX_PACKAGES} packages (MAX_PACKAGES)", field=field)
        try:
            lines.append(_parse_line(" ".join(entry.split())))
        except ValueError as error:
            shown = _USER_INFO.sub("://***@", entry)[:200]
            hint = next((hint for text, hint in _REQUIREMENT_HINTS.items() if re.search(text, entry)), None)
            raise InvalidRequest(f"{place}{shown!r} {error}", field=field, hint=hint) from None
    return lines


def _parse_line(entry: str) -> RequirementLine:
    """Parse one requirement. Raises ``ValueError`` with the reason."""
    from packaging.requirements import InvalidRequirement, Requirement  # lazy: most jobs have no image
    from packaging.utils import canonicalize_name

    text = _HASH.sub("", entry)
    if "ssh://" in text:
        raise ValueError("uses SSH")
    if _USER_INFO.search(text):
        raise ValueError("contains a password or user name")
    if text.startswith("-") or " --" in text:
        raise ValueError("contains an option; only --hash is supported")
    if "$" in text:  # uv would expand variables from the build environment, which holds the index password.
        raise ValueError("refers to an environment variable")
    try:
        requirement = Requirement(text)
    except (InvalidRequirement, RecursionError):
        requirement = None
    is_path = text.startswith((".", "/", "~", "file:"))
    if not is_path and (requirement is None or not text.isprintable()):
        raise ValueError("is not a valid requirement")
    if (
        requirement is None
        or requirement.name.endswith(_ARCHIVES)
        or (requirement.url and requirement.url.removeprefix("git+").partition("://")[0] not in _PORTS)
    ):
        raise ValueError("refers to a local path, which a worker cannot read")
    return RequirementLine(
        canonicalize_name(requirement.name), str(requirement), tuple(_HASH.findall(entry)), requirement.url
    )
