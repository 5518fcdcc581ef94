"""Compile a bundle's modules once for all of its jobs, and store the bytecode where Python looks for it.

Bytecode can contain arbitrary code, so it is never accepted from a job. It is compiled in a sandbox that runs none of
the bundle's code.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
from collections.abc import Callable

from blixard.domain.artifact import OUTPUT
from blixard.domain.job_io.job_call import JobCall
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import Outcome
from blixard.domain.payload import FunctionPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.rules.limits import KIB
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import Execution, OutcomeObserver, OutputStream
from blixard.execution.backends.files.bundle_copy import BYTECODE
from blixard.execution.backends.files.workspace import remove_tree
from blixard.execution.backends.sandbox.imports import find_modules
from blixard.execution.backends.sandbox.plan import CODE

COMPILER = f"{__name__}:compile_modules"
PRECOMPILE_THRESHOLD_BYTES = 32 * KIB
"""A bundle is precompiled once its jobs have compiled this much source, which costs as much as one more sandbox."""
MIN_SOURCE_BYTES = KIB
"""The size that a smaller bundle counts as, because a fork must first load the compiler's pages."""
MAX_KNOWN_BUNDLES = 1024
MAX_GROWTH = 4
"""Maximum size of the bytecode as a multiple of the source, because a worker's cache counts only the source."""
SECONDS = 60.0


def compile_modules() -> None:
    """Compile this job's bundle into its output directory, skipping files that are not valid Python."""
    import py_compile  # Imported lazily: workers do not need it.

    for path in find_modules(CODE):
        cache_path = importlib.util.cache_from_source(os.path.relpath(path, CODE))
        with contextlib.suppress(RecursionError, MemoryError):
            py_compile.compile(path, os.path.join(OUTPUT, cache_path), quiet=2)


def _measure_source(bundle: str) -> int:
    return max(MIN_SOURCE_BYTES, sum(os.lstat(path).st_size for path in find_modules(bundle)))


class BundleCompiler:
    """Precompiles bundles that are used repeatedly.

    ``submit`` runs a sandboxed job, and ``new_path`` returns a path for its output.
    """

    def __init__(self, submit: Callable[[Execution, OutcomeObserver], None], new_path: Callable[[], str]) -> None:
        self._submit = submit
        self._new_path = new_path
        self._jobs: dict[str, tuple[int, int]] = {}
        """Maps each bundle to its job count and source size."""
        self._last_counted: AttemptRef | None = None

    def count_job(self, execution: Execution, bundle: str) -> int:
        """Count a job that uses the unpacked ``bundle``, and return the bundle's job count."""
        # The first job in the queue is planned again until it can start.
        if execution.ref == self._last_counted and bundle in self._jobs:
            return self._jobs[bundle][0]
        self._last_counted = execution.ref
        if len(self._jobs) >= MAX_KNOWN_BUNDLES:
            self._jobs.clear()
        before, size = self._jobs.get(bundle) or (0, _measure_source(bundle))
        self._jobs[bundle] = before + 1, size
        if (before - 1) * size < PRECOMPILE_THRESHOLD_BYTES <= before * size:
            self._compile(execution, bundle, MAX_GROWTH * size)
        return before + 1

    def _compile(self, execution: Execution, bundle: str, limit: int) -> None:
        digest = next(digest for digest, path in execution.blobs.items() if str(path) == bundle)
        spec = JobSpec(
            name="compile",
            payload=FunctionPayload(function=COMPILER, bundle=digest),
            requirements=JobRequirements(isolation=Isolation.STANDARD),
            timeout=SECONDS,
        )
        output = self._new_path()
        ref = AttemptRef("", f"compile {output}", 1)
        blobs = {digest: execution.blobs[digest]}
        compilation = Execution(ref=ref, spec=spec, arguments=b"[[],{}]", blobs=blobs, output=output)
        self._submit(compilation, _BytecodeObserver(output, bundle, limit))


class _BytecodeObserver:
    """Moves up to ``limit`` bytes of bytecode into the bundle after the compiler's sandbox has exited."""

    def __init__(self, output: str, bundle: str, limit: int) -> None:
        self._output = output
        self._bundle = bundle
        self._limit = limit

    def started(self, at: int) -> None: ...
    def output(self, at: int, stream: OutputStream, data: bytes) -> None: ...
    def called(self, call: JobCall) -> None: ...

    def ended(self, outcome: Outcome) -> None:
        if not outcome.left_files:
            return
        left = self._limit
        for directory, _, names in os.walk(self._output):
            if os.path.basename(directory) != BYTECODE:
                continue
            files = [os.path.join(directory, name) for name in names]
            left -= sum(map(os.path.getsize, files))
            if left < 0:
                break
            for path in files:
                os.chmod(path, 0o444)
            os.chmod(directory, 0o755)  # noqa: S103 -- the job, which may run as another user, must read it
            with contextlib.suppress(OSError):  # the bundle was deleted, or already contains bytecode
                os.rename(directory, os.path.join(self._bundle, os.path.relpath(directory, self._output)))
        remove_tree(self._output)
