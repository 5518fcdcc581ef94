"""Report lines: JSON lines with which jobs that cannot use ``blixard.current_job()`` report to their worker."""

from __future__ import annotations

import msgspec

from blixard.domain.job_io.job_call import ONE_WAY, CallKind, JobCall, ProgressReport
from blixard.domain.rules.limits import MAX_REPORT_LINE_BYTES, MAX_TIMEOUT_SECONDS
from blixard.errors import InvalidRequest

REPORT_VARIABLE = "BLIXARD_TELL"
"""Environment variable that holds the path to write report lines to."""


class ToldLine(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A report line. The fields mirror the Python job API; ``result`` becomes the job's result if it completes."""

    progress: float | None = None
    total: float | None = None
    note: str = ""
    heartbeat: bool = False
    extend: float | None = None
    retry_after: float | None = None
    result: msgspec.Raw = msgspec.Raw()

    def to_calls(self) -> list[JobCall]:
        """Convert the line to the calls that a Python job would make. Every line counts as a heartbeat."""
        calls = []
        if self.progress is not None:
            report = ProgressReport(self.progress, self.total, self.note)
            calls.append(JobCall(ONE_WAY, CallKind.PROGRESS, msgspec.json.encode(report)))
        if self.extend is not None:
            calls.append(JobCall(ONE_WAY, CallKind.EXTEND, msgspec.json.encode(self.extend)))
        return calls or [JobCall(ONE_WAY, CallKind.HEARTBEAT)]


_decode = msgspec.json.Decoder(ToldLine).decode


def parse_report_line(line: bytes) -> ToldLine:
    """Parse and validate a report line. Raise ``InvalidRequest`` if it is invalid."""
    if len(line) > MAX_REPORT_LINE_BYTES:
        raise InvalidRequest(f"the line is longer than {MAX_REPORT_LINE_BYTES} bytes (MAX_REPORT_LINE_BYTES)")
    try:
        line.isascii() or line.decode()  # msgspec does not validate UTF-8 in the raw result
        report = _decode(line)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidRequest(str(error)) from error
    if report == ToldLine():
        raise InvalidRequest("the line is empty")
    if report.progress is None and (report.total is not None or report.note):
        raise InvalidRequest("total and note can only be used with progress")
    for field in ("progress", "total", "retry_after"):
        if not 0 <= (getattr(report, field) or 0) < float("inf"):
            raise InvalidRequest(f"{field} must be a non-negative number")
    if report.extend is not None and not 0 < report.extend <= MAX_TIMEOUT_SECONDS:
        raise InvalidRequest(
            f"extend must be greater than 0 and at most {MAX_TIMEOUT_SECONDS:g}, got {report.extend:g}"
        )
    return report
