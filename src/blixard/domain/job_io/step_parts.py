"""Collects the step results that are too large for one call. The worker checks each as a whole, and uploads it."""

from __future__ import annotations

import msgspec

from blixard.domain.job_io.job_call import JobCall
from blixard.domain.rules.limits import MAX_HISTORY_BYTES
from blixard.domain.step import StepDone, StepPart, check_step_value, history_size_error
from blixard.errors import InvalidRequest


class StepParts:
    """The parts that one attempt has sent, by the position of their step."""

    def __init__(self) -> None:
        self._results: dict[int, bytearray] = {}
        self._size = 0

    def add(self, payload: bytes) -> None:
        """Raises ``InvalidRequest`` or ``LimitExceeded``, which discards the result."""
        try:
            part = msgspec.json.decode(payload, type=StepPart)
        except msgspec.MsgspecError as error:
            raise InvalidRequest(f"invalid part of a step's result: {error}", field="payload") from error
        result = self._take(part.position)
        if part.offset > len(result) or not part.data:
            raise InvalidRequest("the parts of a step's result must be sent in order", field="payload")
        result[part.offset :] = part.data
        check_step_value(len(result))
        if self._size + len(result) > MAX_HISTORY_BYTES:
            raise history_size_error()
        self._results[part.position] = result
        self._size += len(result)

    def _take(self, position: int) -> bytearray:
        result = self._results.pop(position, bytearray())
        self._size -= len(result)
        return result

    def take_result(self, call: JobCall) -> bytes | None:
        """Return the result of a report that follows its parts, or None for any other call."""
        if call.kind != "step_done" or not self._results:
            return None
        try:
            report = msgspec.json.decode(call.payload, type=StepDone)
        except (msgspec.MsgspecError, ValueError):  # The control plane rejects it.
            return None
        return bytes(self._take(report.position)) if report.is_in_parts else None


def join_result(call: JobCall, result: bytes) -> JobCall:
    """Return the report with its result, for the checks of every report. Raises ``InvalidRequest``."""
    try:
        value = msgspec.json.decode(result.decode(), type=msgspec.Raw)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidRequest("the step's result is not valid JSON", field="payload") from error
    report = msgspec.structs.replace(msgspec.json.decode(call.payload, type=StepDone), value=value)
    return msgspec.structs.replace(call, payload=msgspec.json.encode(report))
