"""The newest uvicorn that the server is tested with. Applications share the package, so it has no upper bound."""

from __future__ import annotations

import re

import uvicorn

from blixard.errors import ConfigError
from blixard.system.installation import install_command

TESTED_VERSION = "1.0.0"
INSTALLED_VERSION: str = getattr(uvicorn, "__version__", "(unknown version)")


def is_tested(version: str) -> bool:
    """Return whether a version is known to be at most the tested one."""
    numbers = _parse_numbers(version)
    return bool(numbers) and numbers <= _parse_numbers(TESTED_VERSION)


def _parse_numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def downgrade_hint() -> str:
    return f"upgrade Blixard, or install the tested uvicorn: {install_command(f'uvicorn=={TESTED_VERSION}')}"


def incompatible_error(cause: Exception) -> ConfigError:
    return ConfigError(
        f"the server cannot run on uvicorn {INSTALLED_VERSION}: {type(cause).__name__}: {cause}", hint=downgrade_hint()
    )
