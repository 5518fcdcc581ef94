"""Warns, once per function, when JSON serialization changes the type of an argument, result or signal."""

from __future__ import annotations

import collections
import functools
import logging
import re
from collections.abc import Callable

from blixard.domain.values.json_changes import find_changed_type
from blixard.domain.values.signatures import get_signature

logger = logging.getLogger(__name__)
_MAX_CHECKS = 100
"""Number of calls to inspect per function, and of values per call. Inspecting more would slow down large maps."""
_HARMLESS = re.compile(
    r"(?:None|inspect._empty|bool|int|float|str|list|tuple|dict\[str,|Any|object|typing\.|<class|[\s\[\]|,.'>])*"
)
"""Matches return annotations that JSON preserves. Most do, and need no further inspection."""
_check_counts: collections.Counter[str] = collections.Counter()


def warn_if_arguments_change(function: Callable[..., object], arguments: object) -> None:
    """Log a warning if an argument will arrive as another type. ``warnings.warn`` would raise under ``-W error``."""
    name = _qualified_name(function)
    if _check_counts[name] < _MAX_CHECKS:
        _check_counts[name] += 1
        if (type_name := find_changed_type(arguments)) is not None:
            _warn(name, "an argument", type_name)


def warn_if_result_changes(function: Callable[..., object], value: object) -> None:
    """Log a warning if a decoded result does not have the type of the function's return annotation."""
    kind = _changed_result(function)
    if kind is not None and value not in (None, [], {}) and _check_counts[_qualified_name(function)] < _MAX_CHECKS:
        _warn(_qualified_name(function), "the result", kind)


def warn_if_signal_changes(value: object) -> None:
    """Log a warning, once per type, if the value of a signal will arrive as another type."""
    if (type_name := find_changed_type(value)) is not None:
        _warn_signal_type(type_name)


@functools.lru_cache(maxsize=1024)
def _warn_signal_type(type_name: str) -> None:
    logger.warning("a signal's value of type %s arrives as plain JSON; convert it after the wait", type_name)


@functools.lru_cache(maxsize=1024)
def _changed_result(function: Callable[..., object]) -> str | None:
    """Return the name of the annotated result type if JSON changes it, or None if not or if it cannot be evaluated."""
    try:
        annotation = get_signature(function).return_annotation
        if _HARMLESS.fullmatch(annotation if isinstance(annotation, str) else repr(annotation)):
            return None
        from blixard.domain.values.typed_calls import get_call_types  # Imported lazily: rarely needed.

        return get_call_types(function).returned.changed_by_json()
    except Exception:  # noqa: BLE001 -- a diagnostic must not prevent returning the result
        return None


def _warn(name: str, what: str, kind: str) -> None:
    _check_counts[name] = _MAX_CHECKS
    logger.warning(
        "%s: %s of type %s arrives as plain JSON; encoding='typed' keeps its type: @app.job(encoding='typed'), "
        "or App(…, encoding='typed') for all jobs",
        name,
        what,
        kind,
    )


def _qualified_name(function: Callable[..., object]) -> str:
    return f"{getattr(function, '__module__', '')}.{getattr(function, '__qualname__', function)}"
