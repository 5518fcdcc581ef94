"""Which Firecracker releases are supported on this host, and which one to recommend."""

from __future__ import annotations

import platform
import re

OLDEST_SUPPORTED = (1, 15, 1)
"""The oldest release that Firecracker's maintainers supported in August 2026."""
NEW_LINUX = (6, 18)
NEEDED_FOR_NEW_LINUX = (1, 16)


def recommend_version() -> str:
    """Return the advice to install a release that gets no warning on this host."""
    if _has_new_linux():
        return "install a Firecracker release after 1.16.1"
    return "install a supported Firecracker release other than 1.16.0 and 1.16.1"


def check_support(version: str) -> list[str]:
    """Return a warning if Firecracker's maintainers do not support this version, or do not on this host."""
    numbers = _parse_version(version)
    if numbers < OLDEST_SUPPORTED:
        problem = (
            f"Firecracker {version} is no longer supported by its maintainers, and a guest's monotonic clock jumps "
            "when it resumes"
        )
    elif numbers < NEEDED_FOR_NEW_LINUX and _has_new_linux():
        problem = "Firecracker's maintainers support hosts with Linux 6.18 or later only from version 1.16"
    else:
        return []
    return [f"{problem}; {recommend_version()}, or use QEMU"]


def _has_new_linux() -> bool:
    return _parse_version(platform.release()) >= NEW_LINUX


def _parse_version(text: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", text)[:3]))
