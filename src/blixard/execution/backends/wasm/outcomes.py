"""Convert an executor's report into the attempt's outcome."""

from __future__ import annotations

import signal

import msgspec

from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.payload import WasmPayload
from blixard.domain.rules.limits import MAX_ERROR_BYTES, MIB
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.backends.outcomes import MAX_EXIT_CODE, RAISE_MEMORY_LIMIT, lost_outcome, now
from blixard.execution.backends.wasm.messages import ABORTED_EXIT_CODE, ModuleEnding, RunReport
from blixard.execution.backends.wasm.signature import encode_values

_MEMORY_HINT_SHARE = 0.5
"""Fraction of the limit above which the hint blames memory. From there, a module that doubles its memory fails."""


def outcome_from_report(
    report: RunReport, execution: Execution, settings: BackendSettings, started_at: int | None
) -> Outcome:
    """Return the outcome of a module that finished on its own."""
    payload = execution.spec.payload
    is_function = isinstance(payload, WasmPayload) and payload.function is not None
    outcome = _classify(report, is_function=is_function, memory_limit=settings.get_memory_limit(execution) * MIB)
    return msgspec.structs.replace(outcome, started_at=started_at, finished_at=now())


def _classify(report: RunReport, *, is_function: bool, memory_limit: int) -> Outcome:
    match report.ending:
        case ModuleEnding.RETURNED:
            result = encode_values(report.values) if is_function else None
            return Outcome(kind=OutcomeKind.COMPLETED, exit_code=0, result=result)
        case ModuleEnding.EXITED:
            return _classify_exit(report, memory_limit)
        case ModuleEnding.REFUSED if report.error == "ArtefactUnusable":
            return lost_outcome(report.message)  # a retry may succeed
        case ModuleEnding.REFUSED:
            return _failed_outcome(
                None, report.error or "InstantiationFailed", report.message, _rejection_hint(report, memory_limit)
            )
        case ModuleEnding.INTERRUPTED:
            return lost_outcome("the module was interrupted unexpectedly")
        case ModuleEnding.TRAPPED:
            hint = _memory_hint(report, memory_limit) or _abort_hint(report, memory_limit)
            return _failed_outcome(
                ABORTED_EXIT_CODE, report.error or "WasmTrap", report.message, hint, report.backtrace
            )


def outcome_from_crash(code: int, started_at: int | None) -> Outcome:
    """Return the outcome of a run whose process exited without a report.

    A module cannot cause that, so it does not count as the job's failure.
    """
    how = f"signal {signal.Signals(-code).name}" if code < 0 else f"code {code}"
    return lost_outcome(f"the Wasm runtime process exited with {how} while running the module", started_at)


def _classify_exit(report: RunReport, memory_limit: int) -> Outcome:
    if report.exit_code == 0:
        return Outcome(kind=OutcomeKind.COMPLETED, exit_code=0)
    # The exit code that a Unix parent process would see, but never 0 for a failure.
    code = report.exit_code & MAX_EXIT_CODE or 1
    hint = _memory_hint(report, memory_limit)
    return _failed_outcome(code, "ProcessExited", f"the module exited with code {report.exit_code}", hint)


def _memory_hint(report: RunReport, memory_limit: int) -> str | None:
    if report.memory_bytes < memory_limit * _MEMORY_HINT_SHARE:
        return None
    return (
        f"the module was using {report.memory_bytes // MIB} MiB of its {memory_limit // MIB} MiB limit; if it ran "
        f"out of memory, {RAISE_MEMORY_LIMIT}"
    )


def _abort_hint(report: RunReport, memory_limit: int) -> str | None:
    """Wasmtime reports neither a refused allocation nor a component's memory, so the cause of an abort is unknown."""
    if "unreachable" not in report.message:
        return None
    return (
        "the program aborted, and its output may say why; if it could not allocate memory within its "
        f"{memory_limit // MIB} MiB, {RAISE_MEMORY_LIMIT}"
    )


def _rejection_hint(report: RunReport, memory_limit: int) -> str | None:
    if report.error == "MemoryLimit":
        return (
            f"the module's initial memory exceeds its limit of {memory_limit // MIB} MiB, which is divided equally "
            f"if it has several memories; {RAISE_MEMORY_LIMIT}"
        )
    return None


def _failed_outcome(
    code: int | None, kind: str, message: str, hint: str | None = None, backtrace: str | None = None
) -> Outcome:
    error = AttemptError(
        type=kind, message=message[:MAX_ERROR_BYTES], traceback=backtrace and backtrace[:MAX_ERROR_BYTES], hint=hint
    )
    return Outcome(kind=OutcomeKind.FAILED, exit_code=code, error=error)
