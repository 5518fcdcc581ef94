"""The worker's record of an attempt in an installed app."""

from __future__ import annotations

import msgspec

from blixard.domain.outcome import Outcome, OutcomeKind
from blixard.execution.backends.contract import OutputStream
from blixard.execution.backends.installed.app_log import AppLog, LineBuffer
from blixard.execution.backends.installed.messages import USE_MAIN_THREAD, TimeoutReport
from blixard.execution.backends.task_backend import TaskAttempt


class AppAttempt(TaskAttempt):
    timeout_report = TimeoutReport()
    _copies: dict[OutputStream, LineBuffer] | None = None

    def write_and_copy(self, stream: OutputStream, data: bytes, log: AppLog) -> None:
        """Forward output to the job's log and to the worker's, both within the job's output limit."""
        if log.copies_jobs:
            copies = self._copies = self._copies or {}
            if stream not in copies:
                copies[stream] = log.open_job_stream(self.execution.ref.job_id)
            copies[stream].write(data[: self._left])
        self.write(stream, data)

    def conclude(self, outcome: Outcome) -> None:
        """Finish with the outcome that the process reported, unless the job was stopped first."""
        if self._copies:
            for copy in self._copies.values():
                copy.flush()
        self.finish(outcome if self.ending is None else self._explain_stop(outcome))

    def _explain_stop(self, actual: Outcome) -> Outcome:
        stopped = self.build_stop_outcome(self.started_at)
        if stopped.kind is not OutcomeKind.TIMED_OUT or stopped.error is None:
            return stopped
        message = stopped.error.message
        hint = stopped.error.hint
        if self.timeout_report.continues:
            hint = f"{hint}; to interrupt functions at their timeout, {USE_MAIN_THREAD}"
            if actual.kind is OutcomeKind.COMPLETED:
                message += "; the function ran to its end, but its result was discarded"
        traceback = (actual.error.traceback if actual.error else None) or self.timeout_report.stack
        if blocker := self.timeout_report.blocker:
            message += f"; its event loop was blocked by {blocker}"
            hint = "move the blocking call into asyncio.to_thread, or into a job that is not a coroutine"
            traceback = self.timeout_report.stack
        elif "/asyncio/subprocess.py" in (traceback or ""):
            hint = f"{hint}; the subprocess that it waited for keeps running, unless a `finally` block kills it"
        error = msgspec.structs.replace(stopped.error, message=message, hint=hint, traceback=traceback)
        return msgspec.structs.replace(stopped, error=error)
