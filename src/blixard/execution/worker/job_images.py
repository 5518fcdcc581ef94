"""Provide attempts with their images, and turn a build's progress and failure into those of the attempt."""

from __future__ import annotations

import asyncio
import time
from functools import partial

import msgspec
lazy from packaging.specifiers import SpecifierSet

from blixard.domain.clock import Clock
from blixard.domain.image import BUILDING_IMAGE, PIN_FUNCTION, Image, python_range
from blixard.domain.job_io.job_call import ONE_WAY, CallKind, JobCall, ProgressReport
from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.payload import FunctionPayload, Runtime
from blixard.domain.requirements import Isolation
from blixard.errors import ImageBuildFailed, ImageUnavailable
from blixard.execution.backends.contract import OutputStream
from blixard.execution.images.contract import ImageProvider, ImageRequest, StaleLock
from blixard.execution.worker.held import HeldAttempt
lazy from blixard.execution.images.interpreters import contradicts_installed
lazy from blixard.execution.images.project_files import read_dependency_files
lazy from blixard.execution.vm.image.spec import DEFAULT_SUITE, GUEST_PYTHON

RELEASE_DELAY = 10.0
"""Delay before a job whose image is unavailable is released. Without it, the worker would churn through the queue."""


class JobImages:
    def __init__(self, provider: ImageProvider, clock: Clock) -> None:
        self.provider = provider
        self._clock = clock

    def pin_ready(self, held: HeldAttempt) -> bool:
        """Pin the attempt's image if that needs no waiting, and return whether it did."""
        if _is_pinning(held) or _is_ignored(held):
            return False
        is_ready, held.image = self.provider.pin_ready(_image_request(held))
        return is_ready

    async def pin(self, held: HeldAttempt) -> Outcome | None:
        """Pin the attempt's image, or return the outcome of an attempt that ends here. Raises ``ImageBuildFailed``."""
        if _is_ignored(held):
            self._warn(held, "packages are installed only in sandboxes with standard isolation")
            return None
        outputs: list[str] = []
        request = msgspec.structs.replace(
            _image_request(held), on_note=partial(self._print, held, "note"), on_output=outputs.append
        )
        started_at = time.monotonic()
        try:
            if _is_pinning(held):
                pins = await self.provider.resolve(request, partial(_report, held))
                return Outcome(kind=OutcomeKind.COMPLETED, exit_code=0, result=msgspec.Raw(msgspec.json.encode(pins)))
            held.image = await self.provider.pin(request, partial(_report, held))
        except (ImageBuildFailed, ImageUnavailable, OSError) as error:
            # A job of an earlier release may have relied on running without its header's packages.
            is_optional = held.claim.age.is_old and request.image.if_missing and not isinstance(error, StaleLock)
            if is_optional and not await asyncio.to_thread(_contradicts_header, request):
                hint = getattr(error, "hint", None)
                self._warn(held, f"{error} (hint: {hint})" if hint and hint not in str(error) else str(error))
            elif not isinstance(error, ImageUnavailable):
                for output in outputs:
                    held.output(self._clock.now(), OutputStream.STDERR, f"{output.rstrip()}\n".encode())
                if isinstance(error, StaleLock):  # The class's name becomes the job's public ``error.type``.
                    raise ImageBuildFailed(error.message, hint=error.hint) from error
                raise
            else:
                _report(held, time.monotonic() - started_at, f"waiting to retry: {_collapse_whitespace(error.message)}")
                await asyncio.sleep(RELEASE_DELAY)
                reason = AttemptError(type=type(error).__name__, message=error.message)
                return Outcome(kind=OutcomeKind.RELEASED, error=reason)
        finally:
            held.listener.on_attempt_stalled(held, is_stalled=False)
        return None

    def explain_failure(self, held: HeldAttempt) -> None:
        """Warn about the image's unmet dependencies, since only the jobs that waited for its build have seen them."""
        for message in held.image.unmet_dependencies if held.image else ():
            self._print(held, "warning", message)

    def _warn(self, held: HeldAttempt, reason: str) -> None:
        self._print(held, "warning", f"the job runs without the packages in its script header: {reason}")

    def _print(self, held: HeldAttempt, kind: str, text: str) -> None:
        line = f"blixard: {kind}: {_collapse_whitespace(text)}\n"
        held.output(self._clock.now(), OutputStream.STDERR, line.encode())


def _image_request(held: HeldAttempt) -> ImageRequest:
    spec = held.resolved.spec
    assert spec.image is not None
    return ImageRequest(
        namespace=held.ref.namespace,
        namespace_created_at=held.resolved.namespace_created_at,
        image=get_guest_image(spec.image) if spec.requirements.in_vm else spec.image,
        lock=held.blobs.get(spec.image.lock or ""),
        secrets=held.build_secrets,
        needs_python=spec.runtime is Runtime.PYTHON and not _is_pinning(held),
        in_vm=spec.requirements.in_vm,
        memory_mb=spec.requirements.memory_mb,
    )


def get_guest_image(image: Image) -> Image:
    """Return the image for the Python of a VM. Raises ``ImageBuildFailed`` if it asks for another."""
    if image.base is not None:
        return image
    python = GUEST_PYTHON[DEFAULT_SUITE]
    if image.python is not None and python not in SpecifierSet(python_range(image.python)):
        raise ImageBuildFailed(
            f"virtual machines have Python {python}, and the image requires {image.python}",
            hint=f"use Python {python}, or a base such as python:3.13-slim",
        )
    return msgspec.structs.replace(image, python=python)


def _contradicts_header(request: ImageRequest) -> bool:
    files = read_dependency_files(request)
    return contradicts_installed(request.image.packages if files is None else files.expected)


def _is_pinning(held: HeldAttempt) -> bool:
    payload = held.resolved.spec.payload
    return isinstance(payload, FunctionPayload) and payload.function == PIN_FUNCTION


def _is_ignored(held: HeldAttempt) -> bool:
    """Return whether the image comes from a script header, and the job's isolation rules it out."""
    spec = held.resolved.spec
    is_sandboxed = spec.requirements.isolation is Isolation.STANDARD and not spec.requirements.in_vm
    return spec.image is not None and spec.image.if_missing and not is_sandboxed


def _report(held: HeldAttempt, seconds: float, activity: str) -> None:
    held.listener.on_attempt_stalled(held, is_stalled=True)
    progress = ProgressReport(int(seconds), note=f"{BUILDING_IMAGE} ({int(seconds)} s): {activity}")
    held.called(JobCall(ONE_WAY, CallKind.PROGRESS, msgspec.json.encode(progress)))


def _collapse_whitespace(text: str) -> str:
    return " ".join(text.split())
