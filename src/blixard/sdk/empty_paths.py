"""Warns about an empty path. It cannot be refused, because ``os.path.dirname`` returns it for the current directory."""

from __future__ import annotations

import functools
import logging
import os

logger = logging.getLogger(__name__)


def warn_if_empty(path: str | os.PathLike[str], field: str) -> None:
    """Log a warning, once per ``field``. ``warnings.warn`` would break programs run with ``-W error``."""
    if not os.fspath(path):
        _warn_once(field)


@functools.cache
def _warn_once(field: str) -> None:
    logger.warning('%s: an empty path selects the whole current directory; write "." if you intend that', field)
