"""Run one attempt: fetch its blobs, execute it, and store its output and result."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import TypeVar

import msgspec

from blixard.domain.clock import Clock
from blixard.domain.job_io.job_warning import WarningTopic
from blixard.domain.job_io.log import MESSAGE_PREFIX
from blixard.domain.network.host import PIP
from blixard.domain.network.offline import fail_fast_environment
from blixard.domain.outcome import AttemptError, NotKept, Outcome, OutcomeKind
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MAX_CALL_BYTES, MAX_INLINE_RESULT_BYTES, MAX_RESULT_BYTES, MAX_STRAY_FILES
from blixard.domain.spec import JobSpec
from blixard.errors import BlixardError, InternalError, StoreFull
from blixard.execution.backends.contract import Execution, ExecutionBackend, OutputStream, StopReason
from blixard.execution.backends.network.package_index import allow_pip
from blixard.execution.backends.outcomes import not_started_outcome
from blixard.execution.worker import outcomes
from blixard.execution.worker.artifacts import ArtifactShipper, unreadable_output_error
from blixard.execution.worker.bound_results import bind_results, measure_arguments
from blixard.execution.worker.downloads import AttemptDownloads, EvictionNotices
from blixard.execution.worker.gateways.gateway import WorkerGateway
from blixard.execution.worker.gateways.sync_link import RETRYABLE_ERRORS
from blixard.execution.worker.gateways.uploads import AttemptUploads
from blixard.execution.worker.held import AttemptPhase, HeldAttempt
from blixard.execution.worker.local_files import LocalFiles
from blixard.execution.worker.log_shipper import LogShipper
from blixard.execution.worker.standard_input import open_input
lazy from blixard.execution.worker.job_images import JobImages

WAITING_FOR_SPACE = (
    "the store's disk is full, so this job is waiting to save its result or files; "
    "free up disk space, or cancel the job to discard them"
)
_UNFINISHED = frozenset({OutcomeKind.SUSPENDED, OutcomeKind.RELEASED, OutcomeKind.LOST})
"""The artifacts of such attempts are never listed."""
PREPARED_FIELDS: Mapping[str, Callable[[JobSpec], bool]] = {
    "at_most_once": lambda spec: spec.at_most_once,
    "grants": lambda spec: PIP in spec.grants.hosts,
    "stdin": lambda spec: spec.stdin,
}
"""The fields of ``JobSpec`` that ``execute`` prepares for each attempt, with the test for a value that needs it."""
T = TypeVar("T")
logger = logging.getLogger(__name__)


def needs_preparation(spec: JobSpec) -> bool:
    """Return whether a spec's attempts cannot take the fast path, even if their blobs and image are cached."""
    return any(is_needed(spec) for is_needed in PREPARED_FIELDS.values())


def add_default_environment(spec: JobSpec) -> JobSpec:
    """Return the spec with the variables that all of its attempts get, unless it sets them itself."""
    if not isinstance(spec.payload, CommandPayload) or spec.requirements.isolation is Isolation.MINIMAL:
        return spec
    return msgspec.structs.replace(spec, environment={**fail_fast_environment(spec.grants), **spec.environment})


class AttemptRunner:
    """Runs attempts. A job's failure never raises: every attempt produces an ``Outcome``."""

    def __init__(
        self,
        gateway: WorkerGateway,
        session: str,
        worker: str,
        files: LocalFiles,
        get_images: Callable[[], JobImages],
        logs: LogShipper,
        artifacts: ArtifactShipper,
        clock: Clock,
    ) -> None:
        self._session = session
        self._worker = worker
        self._evictions = EvictionNotices(files, clock)
        self._artifacts = artifacts
        self._gateway = gateway
        self._files = files
        self._get_images = get_images
        self._logs = logs
        self._clock = clock

    def try_fast_path(self, held: HeldAttempt) -> bool:
        """Try the fast path: submit the attempt to a bulk backend if nothing needs to be awaited first.

        Return whether it was submitted, in which case ``held`` is notified of the outcome.
        """
        bulk = held.resolved.bulk
        claim = held.claim
        if bulk is None or claim.arguments_blob is not None or claim.results or claim.problem:
            return False
        if held.resolved.spec.image is not None and not self._pin_image_ready(held):
            return False
        if held.digests:
            ready = self._files.pin_ready(held.digests)
            if ready is None:
                return False
            held.blobs = ready
        arguments = bind_results(bytes(claim.arguments), claim, held.read_blob)
        execution = self._begin_execution(held, held.resolved.with_secrets(held.secrets), arguments)
        try:
            bulk.submit(execution, held)
        except Exception as error:  # One job must not take down the others.
            logger.exception("the backend failed while running %s", held.ref)
            held.ended(outcomes.internal_error_outcome(error))
        return True

    def _pin_image_ready(self, held: HeldAttempt) -> bool:
        try:
            return self._get_images().pin_ready(held)
        except Exception:  # noqa: BLE001 -- ``execute`` will hit the same error and report it.
            return False

    async def execute(self, held: HeldAttempt) -> Outcome:
        """Fetch the job's blobs and run it. Requeues the job if their download is stuck."""
        if held.stop_reason is not None:  # interrupted before this task started
            return not_started_outcome(held.stop_reason)
        try:
            if held.digests:
                held.blobs = self._files.pin_ready(held.digests) or {}
                ended = None if held.blobs else await self._run_transfer(held, self._fetch(held))
                if not held.blobs:
                    return ended or not_started_outcome(held.stop_reason or StopReason.RELEASE)
            if held.resolved.spec.image is not None and held.image is None and held.stop_reason is None:
                ended = await self._run_transfer(held, self._get_images().pin(held))
                if ended is not None:
                    return ended
            if held.resolved.spec.at_most_once and held.stop_reason is None:
                await self._run_transfer(held, held.listener.confirm_start(held))
            return await self._run(held)
        except (BlixardError, OSError) as error:
            return outcomes.fetch_failure_outcome(error)

    def explain_failure(self, held: HeldAttempt, outcome: Outcome) -> None:
        """Add the warnings about a failed attempt's image to its output."""
        if held.image is not None and outcome.kind is OutcomeKind.FAILED:
            self._get_images().explain_failure(held)

    def release(self, held: HeldAttempt) -> None:
        """Unpin the blobs and the image of a finished attempt."""
        if held.blobs:
            self._files.unpin(held.blobs)
        if held.image is not None:
            self._get_images().provider.unpin(held.image)

    def interrupt(self, held: HeldAttempt, reason: StopReason) -> None:
        """Stop an attempt early. For a finished attempt, cancel its uploads, but only if the lease is lost."""
        if reason is StopReason.CANCEL:
            held.is_cancelled = True
        if held.phase is AttemptPhase.EXECUTING:
            assert held.resolved.backend is not None
            held.resolved.backend.interrupt(held.ref, reason)
            return
        if held.phase is AttemptPhase.PREPARING:
            held.stop_reason = reason
        elif not held.lost:
            return
        if held.transfer is not None:
            held.transfer.cancel()

    def is_large(self, outcome: Outcome) -> bool:
        return outcome.result is not None and len(bytes(outcome.result)) > MAX_INLINE_RESULT_BYTES

    async def store(self, held: HeldAttempt, outcome: Outcome) -> Outcome:
        """Upload the remaining output, the artifacts and a large result, and return the outcome to report."""
        try:
            stored = await self._run_transfer(held, self._store(held, outcome))
        finally:
            if outcome.left_files:
                await self._artifacts.remove(held.output_path)
        return msgspec.structs.replace(stored if stored is not None else outcome, left_files=False)

    async def discard(self, held: HeldAttempt) -> None:
        """Remove the files of an attempt whose lease is lost."""
        await self._artifacts.remove(held.output_path)

    async def _run(self, held: HeldAttempt) -> Outcome:
        if held.stop_reason is not None:
            return not_started_outcome(held.stop_reason)
        backend = held.resolved.backend
        if backend is None:
            raise InternalError(f"this worker has no backend for {held.resolved.spec.requirements}")
        claim = held.claim
        if claim.problem:
            return outcomes.binding_failure_outcome(claim.problem)
        if claim.results or claim.arguments_blob is not None:  # Cached blobs have not been measured yet.
            size = await measure_arguments(claim, partial(_measure_local_blob, held))
            if size > MAX_CALL_BYTES:
                return outcomes.oversized_arguments_outcome(size)
        arguments = bytes(claim.arguments)
        if claim.arguments_blob is not None:
            arguments = await asyncio.to_thread(held.read_blob, claim.arguments_blob)
        if claim.results:
            arguments = await asyncio.to_thread(bind_results, arguments, claim, held.read_blob)
        else:
            arguments = bind_results(arguments, claim, held.read_blob)
        if len(arguments) > MAX_CALL_BYTES:
            return outcomes.oversized_arguments_outcome(len(arguments))
        spec = held.resolved.with_secrets(held.secrets)
        if PIP in spec.grants.hosts:
            spec = await asyncio.to_thread(allow_pip, spec)
        execution = self._begin_execution(held, spec, arguments)
        try:
            if held.resolved.spec.stdin:
                return await self._execute_with_input(backend, execution, held)
            return await backend.execute(execution, held)
        except Exception as error:  # One job must not take down the others.
            logger.exception("the backend failed while running %s", held.ref)
            return outcomes.internal_error_outcome(error)

    def _begin_execution(self, held: HeldAttempt, spec: JobSpec, arguments: bytes) -> Execution:
        """Mark a prepared attempt as executing, and return what its backend runs."""
        claim = held.claim
        held.phase = AttemptPhase.EXECUTING
        held.output_path = self._artifacts.new_output_path()
        return Execution(
            ref=held.ref,
            spec=spec,
            single_use=bool(held.secrets) and not spec.warm,
            keys=held.keys,
            arguments=arguments,
            inputs=claim.inputs,
            blobs=held.blobs,
            output=held.output_path,
            keeps_work_files=not held.secrets,  # Programs write credentials to files that nobody means to publish.
            must_wait=self._logs.is_behind,
            unsized_mb=held.resolved.unsized_mb,
            image=held.image,
            unstarted_claims=claim.unstarted_claims,
            lost=claim.lost,
            scheduled_for=claim.scheduled_for,
            headers=claim.headers,
            checkpoint=claim.checkpoint,
            checkpoint_metadata=claim.checkpoint_metadata,
            age=claim.age,
            has_emitted=claim.has_emitted,
        )

    async def _execute_with_input(self, backend: ExecutionBackend, execution: Execution, held: HeldAttempt) -> Outcome:
        with open_input(self._gateway, self._session, held.ref, self._clock) as stdin:
            abort = partial(backend.interrupt, held.ref, StopReason.KILL)
            feeding = asyncio.create_task(stdin.feed(abort), name=f"input of {held.ref.job_id}")
            try:
                outcome = await backend.execute(msgspec.structs.replace(execution, stdin=stdin.path), held)
            finally:
                feeding.cancel()
                await asyncio.gather(feeding, return_exceptions=True)
            return stdin.check_outcome(outcome)

    async def _run_transfer(self, held: HeldAttempt, work: Coroutine[None, None, T]) -> T | None:
        """Await a transfer that ``interrupt`` can cancel, and return None if it does."""
        task = asyncio.create_task(work)  # always awaited below, and cancelled along with this coroutine
        held.transfer = task
        try:
            return await task
        except asyncio.CancelledError:
            if held.stop_reason is None and not held.lost:
                raise
            return None
        finally:
            held.transfer = None

    async def _fetch(self, held: HeldAttempt) -> Outcome | None:
        self._evictions.explain_refetch(held)
        downloads = AttemptDownloads(self._gateway, self._session, self._worker, self._files, held, self._clock)
        ended = await downloads.fetch()
        if ended is None:
            self._evictions.record_fetched(held)
        return ended

    async def _store(self, held: HeldAttempt, outcome: Outcome) -> Outcome:
        if outcome.left_files or self.is_large(outcome):
            outcome = await self._store_blobs(held, outcome)
        if held.has_output:
            over = outcome.output_bytes - held.resolved.spec.max_output_bytes
            dropped = max(over, 1) if outcome.output_truncated else 0
            await self._logs.finish(held.ref, dropped=dropped, is_cancelled=lambda: held.is_cancelled)
        return outcome

    async def _store_blobs(self, held: HeldAttempt, outcome: Outcome) -> Outcome:
        uploads = self._artifacts.make_uploads(held.ref, partial(self._on_upload_failure, held))
        async with uploads.reporting():
            if outcome.left_files:
                outcome = await self._store_files(held, outcome, uploads)
            if self.is_large(outcome):
                outcome = await self._store_result(outcome, uploads)
        return outcome

    async def _store_files(self, held: HeldAttempt, outcome: Outcome, uploads: AttemptUploads) -> Outcome:
        """Upload the artifacts. A completed attempt becomes a failure if any of them cannot be stored."""
        problem: AttemptError | None
        try:
            listing = await self._artifacts.ship(held.ref, held.output_path, uploads)
        except RETRYABLE_ERRORS:  # Only a cancellation ends the retries.
            return _without_uploads(outcome)
        except (BlixardError, OSError) as error:
            problem = unreadable_output_error(error)
        else:
            problem = listing.problem
            if listing.omitted_links and outcome.kind is OutcomeKind.COMPLETED:  # The warning would outlast a retry.
                self._warn_in_log(held, listing.describe_links())
                await uploads.warn(WarningTopic.OMITTED_LINKS, listing.describe_links())
            if outcome.kind not in _UNFINISHED:
                lost = await self._artifacts.ship_work_files(held.ref, held.output_path, listing, uploads)
                outcome = self._report_lost_files(held, outcome, lost)
        if problem is None or outcome.kind is not OutcomeKind.COMPLETED:
            return outcome
        return msgspec.structs.replace(outcome, kind=OutcomeKind.FAILED, result=None, error=problem)

    def _report_lost_files(self, held: HeldAttempt, outcome: Outcome, names: tuple[str, ...]) -> Outcome:
        if not names or outcome.kind is not OutcomeKind.COMPLETED:
            return outcome
        earlier = () if outcome.not_kept is None else outcome.not_kept.files
        not_kept = NotKept(held.resolved.spec.name, (*earlier, *names)[:MAX_STRAY_FILES])
        self._warn_in_log(held, not_kept.describe())
        return msgspec.structs.replace(outcome, not_kept=not_kept)

    async def _store_result(self, outcome: Outcome, uploads: AttemptUploads) -> Outcome:
        content = bytes(outcome.result or b"")
        if len(content) > MAX_RESULT_BYTES:
            return outcomes.oversized_result_outcome(outcome, len(content))
        try:
            digest = await uploads.retry(lambda: self._gateway.put_blob(content))
        except RETRYABLE_ERRORS:  # Only a cancellation ends the retries.
            return _without_uploads(outcome)
        except BlixardError as error:
            return outcomes.fetch_failure_outcome(error)
        return msgspec.structs.replace(outcome, result=None, result_blob=digest)

    def _on_upload_failure(self, held: HeldAttempt, error: BlixardError) -> None:
        """Raise ``error`` if the job is cancelled. Otherwise, explain a wait for space once in its log."""
        if held.is_cancelled:
            raise error
        if isinstance(error, StoreFull) and not held.waits_for_space:
            held.waits_for_space = True
            self._warn_in_log(held, WAITING_FOR_SPACE)

    def _warn_in_log(self, held: HeldAttempt, message: str) -> None:
        held.has_output = True
        line = f"{MESSAGE_PREFIX}warning: {message}\n"
        self._logs.write(held.ref, self._clock.now(), OutputStream.STDERR, line.encode())


async def _measure_local_blob(held: HeldAttempt, digest: str) -> int:
    return held.blobs[digest].stat().st_size


def _without_uploads(outcome: Outcome) -> Outcome:
    """Return the outcome of a cancelled attempt whose result or files cannot be stored."""
    return msgspec.structs.replace(outcome, kind=OutcomeKind.CANCELLED, result=None)
