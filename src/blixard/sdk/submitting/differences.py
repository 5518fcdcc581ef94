"""Finds the reasons why a job may compute something other than the direct call."""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
from collections.abc import Callable, Container, Iterable, Sequence, Sized
from pathlib import Path
from typing import TYPE_CHECKING

from blixard.errors import InvalidRequest

if TYPE_CHECKING:
    from blixard.execution.bundling.changed_globals import Difference, GlobalsCheck

MAX_FUNCTIONS = 1_024
_UNORDERED = "a set has another order in each run, so this map cannot be resumed"
logger = logging.getLogger(__name__)


class _FunctionState:
    check: GlobalsCheck | None = None
    has_failed = False


@functools.lru_cache(MAX_FUNCTIONS)
def _get_state(_function: Callable[..., object]) -> _FunctionState:
    return _FunctionState()


def check_globals(
    function: Callable[..., object], name: str, variables: Container[str], accepted: Container[str]
) -> None:
    """Raise ``InvalidRequest`` if a global would differ in a job that gets these environment variables."""
    found = [each for each in _find_differences(function, variables) if each.name not in accepted]
    if not found:
        return
    reasons = "; ".join(each.describe() for each in found)
    has_default = any(each.is_default for each in found)  # The check does not see which arguments a call passes.
    remedies = [f"{'remove the default and ' if has_default else ''}pass the value as an argument"]
    if missing := sorted({each.variable for each in found if each.variable}):
        pairs = ", ".join(f"{variable!r}: os.environ[{variable!r}]" for variable in missing)
        remedies.append(f"pass the variable with env={{{pairs}}}, or with secrets={missing} if it is a credential")
    remedies.append(f"or accept the job's own value with job_globals={sorted({each.name for each in found})}")
    raise InvalidRequest(
        f"{name} would compute with other values, because a job imports its module again: {reasons}",
        field="job_globals",
        hint="; ".join(remedies),
    )


def _find_differences(function: Callable[..., object], variables: Container[str]) -> Sequence[Difference]:
    state = _get_state(function)
    if state.has_failed:
        return ()
    try:
        if state.check is None:
            from blixard.execution.bundling.changed_globals import GlobalsCheck  # Jobs import this module too.

            state.check = GlobalsCheck.of_function(function)
        return state.check.find_differences(variables)
    except Exception:  # A diagnostic must not prevent the submission.
        logger.debug("cannot check the globals of %r", function, exc_info=True)
        state.has_failed = True
        return ()


@functools.lru_cache(MAX_FUNCTIONS)
def describe_unsafe_clocks(function: Callable[..., object], *, is_workflow: bool) -> Sequence[str]:
    """Return a warning for each clock that makes the function's replays differ."""
    try:
        from blixard.execution.bundling.clock_reads import describe_clock_reads

        source = Path(inspect.getfile(inspect.unwrap(function))).read_bytes()
        return describe_clock_reads(source, function.__qualname__, is_workflow=is_workflow)
    except Exception:  # A diagnostic must not prevent the submission.
        logger.debug("cannot check the clocks of %r", function, exc_info=True)
        return ()


def check_resumable(inputs: Sequence[Iterable[object]]) -> None:
    """Raise ``InvalidRequest`` if a later run could not recognize a map of these inputs."""
    if any(map(_has_varying_order, inputs)):
        raise InvalidRequest(_UNORDERED, field="resume", hint="pass sorted(…) instead")


def describe_map_inputs(inputs: Sequence[Iterable[object]], *, is_replayed: bool = False) -> list[str]:
    """Return warnings about inputs that a map would drop, or that it could not recognize when it runs again."""
    warnings = []
    lengths = set[int]()
    for each in inputs if len(inputs) > 1 else ():
        with contextlib.suppress(TypeError, OverflowError, RuntimeError):  # Its length is unknown.
            lengths |= {len(each)} if isinstance(each, Sized) else set()
    if len(lengths) > 1:
        warnings.append(
            "the inputs differ in length, so the map stops at the shortest; to pass one value to every call, "
            "use itertools.repeat(value)"
        )
    if is_replayed and any(map(_has_varying_order, inputs)):
        warnings.append(f"{_UNORDERED}; pass sorted(…) instead")
    return warnings


def _has_varying_order(items: object) -> bool:
    """Return whether this is a set whose order depends on hash randomization."""
    return (
        isinstance(items, set | frozenset)
        and len(items) > 1
        and not all(isinstance(each, int | float) for each in items)
    )
