"""Convert a guest's report of a job's exit into the attempt's outcome."""

from __future__ import annotations

import itertools
import signal
from collections.abc import Mapping

import msgspec

from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.domain.payload import FunctionPayload
from blixard.domain.rules.limits import MAX_NAME_LENGTH
from blixard.execution.backends.attempt import Attempt
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.backends.outcomes import (
    RAISE_MEMORY_LIMIT,
    fail_on_save_error,
    lost_outcome,
    now,
    outcome_from_exit,
    outcome_from_result,
    refused_outcome,
    to_memory_limit_error,
)
from blixard.execution.backends.wasm.messages import RunReport
from blixard.execution.backends.wasm.outcomes import outcome_from_report
from blixard.execution.backends.zygote.messages import SpawnFailed
from blixard.execution.vm.agent_link import GuestError, GuestExit
from blixard.execution.vm.backend.run import LastPacket, Run

MISUSED = "the job wrote to file descriptor 3, which is reserved for Blixard"
MAX_REPORTED_CONFLICTS = 10
_CONFLICT_HINT = "merge the versions; run jobs that write to the same files one at a time, or use standard isolation"


def build_outcome(run: Run, end: GuestExit, settings: BackendSettings) -> Outcome:
    """Return the outcome of a job whose guest has reported its exit."""
    attempt = run.attempt
    attempt.count_dropped_output(end.output_bytes)
    attempt.is_disk_full = end.is_disk_full
    attempt.stray_files = tuple(name[:MAX_NAME_LENGTH] for name in end.forgotten)  # the guest is untrusted
    outcome = fail_on_save_error(_base_outcome(run, end, settings), run.files_error)
    if run.conflicts:
        problem = _describe_conflicts(run.conflicts)
        if outcome.kind is not OutcomeKind.COMPLETED:
            attempt.warn(problem)
        outcome = fail_on_save_error(outcome, problem, _CONFLICT_HINT)
    return _add_error_hint(attempt.execution, outcome, end, settings)


def _describe_conflicts(conflicts: Mapping[str, str | None]) -> str:
    names = [
        f"{path} (the job's version is {copy})" if copy else f"{path} (the job had deleted it or changed its mode)"
        for path, copy in itertools.islice(conflicts.items(), MAX_REPORTED_CONFLICTS)
    ]
    more = f", and {len(conflicts) - len(names)} more" if len(conflicts) > len(names) else ""
    return f"the host has versions that the job has not seen, which were kept: {', '.join(names)}{more}"


def _base_outcome(run: Run, end: GuestExit, settings: BackendSettings) -> Outcome:
    attempt = run.attempt
    if run.is_broken:
        return refused_outcome("ChannelMisused", MISUSED)
    if attempt.ending is not None:
        return attempt.build_stop_outcome(attempt.started_at)
    if end.error is not None:
        return _outcome_from_guest_error(end.error)
    if run.last_packet is not None:
        return _outcome_from_packet(attempt, end, settings, run.last_packet)
    is_function = isinstance(attempt.execution.spec.payload, FunctionPayload)
    return outcome_from_exit(end.code, attempt.started_at, is_function=is_function)


def _outcome_from_guest_error(error: GuestError) -> Outcome:
    if error.type == "ChannelMisused":
        return refused_outcome("ChannelMisused", MISUSED)
    if error.type == "FilesNotPlaced":
        hint = "raise memory_mb: a virtual machine stores its files in memory"
        return refused_outcome(error.type, error.message, hint=hint)
    return lost_outcome(error.message)


def _outcome_from_packet(attempt: Attempt, end: GuestExit, settings: BackendSettings, last: LastPacket) -> Outcome:
    if isinstance(last, SpawnFailed):
        if not last.is_fault_of_job:
            return lost_outcome(last.message)
        return refused_outcome(last.error_type, last.message, exit_code=last.exit_code)
    if isinstance(last, RunReport):
        return outcome_from_report(last, attempt.execution, settings, attempt.started_at)
    is_function = isinstance(attempt.execution.spec.payload, FunctionPayload)
    if not is_function and end.code not in (last.exit_code, -signal.SIGKILL):
        # A script can still exit with a different code after sending its result.
        return outcome_from_exit(end.code, attempt.started_at)
    finished = now()
    started = attempt.started_at or finished  # the guest's clock is untrusted
    return outcome_from_result(msgspec.structs.replace(last, started_at=started, finished_at=finished))


def _add_error_hint(execution: Execution, outcome: Outcome, end: GuestExit, settings: BackendSettings) -> Outcome:
    """Add the exceeded memory limit to the job's error, if it is known."""
    error = outcome.error
    if error is not None and outcome.kind is OutcomeKind.TIMED_OUT and end.out_of_memory:
        hint = f"one of the job's processes was killed at the memory limit; {RAISE_MEMORY_LIMIT}"
        return msgspec.structs.replace(outcome, error=msgspec.structs.replace(error, hint=hint))
    if error is None or outcome.kind is not OutcomeKind.FAILED:
        return outcome
    if error.type == "MemoryError" or (end.out_of_memory and outcome.exit_code in (None, 128 + signal.SIGKILL)):
        limit = settings.get_memory_limit(execution)
        error = to_memory_limit_error(error, limit, counts_files=True)
        return msgspec.structs.replace(outcome, error=error)
    return outcome
