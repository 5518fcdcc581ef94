"""The specification of a guest image, and its validation."""

from __future__ import annotations

import hashlib
import re

import msgspec

from blixard.errors import InvalidRequest, LimitExceeded

DEFAULT_NAME = "default"
DEFAULT_SUITE = "bookworm"
GUEST_PYTHON = {"bookworm": "3.11", "trixie": "3.13"}
"""The supported Debian suites and their Python versions."""
MAX_PACKAGES = 500
MAX_REQUIREMENTS_BYTES = 64 * 1024
MIN_SIZE_MB, MAX_SIZE_MB = 300, 64 * 1024
_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
_PACKAGE = re.compile(r"[a-z0-9][a-z0-9+.-]{1,127}")
_DIGEST = re.compile(r"[0-9a-f]{64}")
_MIRROR = re.compile(r"https?://[^\s\[\]\"]+")
_DAY = re.compile(r"\d{4}-\d\d-\d\d")
_LOCAL = re.compile(r"(?:-r|-c|-e|--requirement|--constraint|--editable|-f|--find-links)\b|[./~]|(?:.*@\s*)?file:")
"""Matches requirements.txt lines that refer to local files."""


class ImageSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs of an image. Jobs select an image by ``name``, which does not affect its digest."""

    name: str = DEFAULT_NAME
    suite: str = DEFAULT_SUITE
    packages: tuple[str, ...] = ()
    """Debian packages in addition to the base set."""
    requirements: str = ""
    """The contents of a requirements.txt to install from PyPI."""
    size_mb: int = 0
    """Size of the root file system, or 0 to fit its contents. Jobs write to memory instead."""
    mirror: str = ""
    """The Debian mirror, or "" to use the host's."""
    as_of: str = ""
    """A date that only changes the digest, forcing a rebuild with the latest packages."""

    def inputs(self) -> bytes:
        """Return a canonical encoding of all fields except the name."""
        return msgspec.json.encode(
            {
                "as_of": self.as_of,
                "mirror": self.mirror,
                "packages": sorted(set(self.packages)),
                "requirements": canonical_requirements(self.requirements),
                "size_mb": self.size_mb,
                "suite": self.suite,
            },
            order="sorted",
        )


def canonical_requirements(text: str) -> list[str]:
    """Return the normalized lines without comments. Order is kept, since pip options affect later lines."""
    lines = (re.sub(r"(^|\s)#.*", "", line) for line in re.sub(r"\\\r?\n", " ", text).splitlines())
    return [" ".join(line.split()) for line in lines if line.strip()]


def check_spec(spec: ImageSpec) -> ImageSpec:
    """Validate and return ``spec``. Raises ``InvalidRequest`` or ``LimitExceeded``, naming the field."""
    check_name(spec.name)
    if spec.suite not in GUEST_PYTHON:
        known = ", ".join(GUEST_PYTHON)
        raise InvalidRequest(f"unsupported Debian suite {spec.suite!r}", field="suite", hint=f"use one of {known}")
    if len(spec.packages) > MAX_PACKAGES:
        raise LimitExceeded(
            f"{len(spec.packages)} Debian packages requested; the limit is {MAX_PACKAGES}", field="packages"
        )
    for package in spec.packages:
        if not _PACKAGE.fullmatch(package):
            raise InvalidRequest(f"{package!r} is not a valid Debian package name", field="packages")
    if len(spec.requirements.encode()) > MAX_REQUIREMENTS_BYTES:
        raise LimitExceeded(f"the requirements exceed {MAX_REQUIREMENTS_BYTES:,} bytes", field="requirements")
    for line in canonical_requirements(spec.requirements):
        if _LOCAL.match(line):
            raise InvalidRequest(
                f"image requirements cannot refer to local files: {line!r}",
                field="requirements",
                hint="use package names or wheel URLs; for sandboxes, use `blixard image build --python 3`",
            )
    if spec.mirror and not _MIRROR.fullmatch(spec.mirror):
        raise InvalidRequest(
            f"{spec.mirror!r} is not a valid mirror URL", field="mirror", hint="e.g. http://deb.debian.org/debian"
        )
    if spec.as_of and not _DAY.fullmatch(spec.as_of):
        raise InvalidRequest(f"{spec.as_of!r} is not a valid date", field="as_of", hint="e.g. 2026-11-23")
    if spec.size_mb and not MIN_SIZE_MB <= spec.size_mb <= MAX_SIZE_MB:
        raise InvalidRequest(
            f"the image size must be between {MIN_SIZE_MB} and {MAX_SIZE_MB} MiB, not {spec.size_mb}", field="size_mb"
        )
    return spec


def check_name(name: str) -> str:
    """Validate and return an image name, which must not resemble a digest or a path. Raises ``InvalidRequest``."""
    if not _NAME.fullmatch(name) or _DIGEST.fullmatch(name):
        raise InvalidRequest(
            f"{name!r} is not a valid image name",
            field="name",
            hint="use up to 63 lowercase letters, digits, dots, dashes and underscores, e.g. data-science",
        )
    return name


def is_digest(text: str) -> bool:
    return _DIGEST.fullmatch(text) is not None


def hash_inputs(inputs: dict[str, str]) -> str:
    """Return the hex SHA-256 of a set of named inputs."""
    return hashlib.sha256(msgspec.json.encode(inputs, order="sorted")).hexdigest()


def hash_bytes(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
