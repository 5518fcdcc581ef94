"""Run the steps of a build, each in its own sandbox, or in the build's VM."""

from __future__ import annotations

import functools
import itertools
import os
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType

import msgspec

from blixard.config.settings import ImageSettings
from blixard.domain.grants import Grants
from blixard.domain.image import MAX_LOCK_BYTES
from blixard.domain.job_io.job_call import JobCall
from blixard.domain.lease import AttemptRef
from blixard.domain.outcome import EXIT_CODE, OutcomeKind
from blixard.domain.payload import CommandPayload, FunctionPayload
from blixard.domain.rules.limits import KIB
from blixard.domain.spec import MAX_OUTPUT_BYTES, JobSpec
from blixard.domain.values.dependency_files import DependencyFiles
from blixard.errors import ImageBuildFailed, ImageUnavailable
from blixard.execution.backends.contract import Execution, ExecutionBackend, MountedImage, OutputStream
from blixard.execution.backends.masking import Masker
from blixard.execution.backends.sandbox.plan import UNPRIVILEGED_ID
from blixard.execution.backends.vm_disks import NO_DISKS
from blixard.execution.images.build_vm import BuildVm
from blixard.execution.images.contract import ImageRequest
from blixard.execution.images.index import BuildIndex, find_index
from blixard.execution.images.store import ROOT

MAX_STEP_OUTPUT_BYTES = 256 * KIB
"""How much of the end of a step's output is kept."""
MAX_STEP_RESULT_BYTES = 2 * MAX_LOCK_BYTES
"""How much of its standard output is kept. A truncated lock is still too large, and is refused."""
SHOWN_LINES = 15
MAX_SHOWN_CHARACTERS = 4000
DISK_FULL = "the worker's disk is full"
_NO_SPACE = ("No space left on device", "Disk quota exceeded")
_FAILED_PACKAGE = re.compile(r"Failed to (?:download and )?build `[^`\n]{1,200}`")


class StepFailed(ImageBuildFailed):
    """A step of a build failed. ``output`` is the end of what it wrote, with secrets masked."""

    def __init__(self, what: str, output: str, exit_code: int | None) -> None:
        shown = "\n".join(output.strip().splitlines()[-SHOWN_LINES:])[-MAX_SHOWN_CHARACTERS:]
        self.is_cut = shown.splitlines() != output.strip().splitlines()
        """Whether the message has only a part of the output."""
        package = _FAILED_PACKAGE.search(output)
        if package and package[0] not in shown:
            shown = f"{package[0]}\n…\n{shown}"
        super().__init__(f"{what} failed:\n{shown or f'exit code {exit_code}'}")
        self.output = output
        self.exit_code = exit_code


class Build:
    """The state of one build. ``directory`` belongs to the worker, and steps see only the parts that they are granted.

    After a step could write to a directory, the worker must not read or write below it, since it may contain symlinks.
    """

    def __init__(
        self,
        request: ImageRequest,
        files: DependencyFiles | None,
        settings: ImageSettings,
        directory: Path,
        backend: ExecutionBackend,
        vm: BuildVm,
        report: Callable[[str], None],
    ) -> None:
        self.namespace = request.namespace
        self.image = request.image
        self.files = files
        self.secrets = request.secrets
        self.in_vm = request.in_vm
        self.vm = vm
        self.note = request.on_note or (lambda _: None)
        """Shows a warning to the jobs that wait for the build."""
        self.unmet_dependencies: list[str] = []
        self.settings = settings
        self.directory = directory
        self.root = directory / ROOT
        self.report = report
        self._backend = backend
        self._numbers = itertools.count(1)

    @functools.cached_property
    def index(self) -> BuildIndex:
        """The package index. The first access blocks."""
        return find_index(self.image, self.settings.index, self.secrets, self.files)

    def find_hosts(self) -> tuple[str, ...]:
        """Return the hosts that the build may reach. Blocks."""
        return self.index.hosts

    def make_directory(self, path: Path) -> Path:
        """Create a directory to which steps can write."""
        path.mkdir(exist_ok=True)
        path.chmod(0o755)
        return self.chown_to_sandbox_user(path)

    def chown_to_sandbox_user(self, path: Path) -> Path:
        """Make the user of the sandboxes the owner of a file. This needs no ID-mapped mounts."""
        if os.geteuid() == 0:
            os.chown(path, UNPRIVILEGED_ID, UNPRIVILEGED_ID, follow_symlinks=False)
        return path

    async def run(
        self,
        what: str,
        program: Sequence[str] | FunctionPayload,
        *,
        arguments: Sequence[object] = (),
        read: Mapping[Path, str] = MappingProxyType({}),
        write: Mapping[Path, str] = MappingProxyType({}),
        hosts: Sequence[str] = (),
        environment: Mapping[str, str] = MappingProxyType({}),
        image: MountedImage | None = None,
    ) -> bytes:
        """Run a command and return its standard output, or call a function and return its result as JSON.

        ``read`` and ``write`` map host paths to paths in the sandbox. Raises ``StepFailed`` or ``ImageUnavailable``.
        """
        places = {str(path): place for path, place in (*read.items(), *write.items())}
        grants = Grants(read=tuple(map(str, read)), write=tuple(map(str, write)), places=places, hosts=tuple(hosts))
        payload = program if isinstance(program, FunctionPayload) else CommandPayload(argv=tuple(program))
        spec = JobSpec(
            name=what, payload=payload, grants=grants, environment=dict(environment), max_output_bytes=MAX_OUTPUT_BYTES
        )
        execution = Execution(
            ref=AttemptRef("", f"build-{next(self._numbers)}", 1),
            spec=spec,
            arguments=msgspec.json.encode([arguments, {}] if payload is program else arguments),
            image=image,
        )
        passwords = [value for name, value in environment.items() if name.endswith("_PASSWORD")]
        observer = _StepObserver(Masker([*self.secrets.values(), *passwords]))
        if image is not None and image.disks != NO_DISKS:
            outcome = await self.vm.execute(execution, observer)
        else:
            assert not (self.in_vm and image and image.root), "the base's programs must not run on this kernel"
            await self._backend.start()
            outcome = await self._backend.execute(execution, observer)
        if outcome.kind is OutcomeKind.COMPLETED:
            return bytes(outcome.result or b"null") if payload is program else observer.stdout
        output = observer.masked.decode(errors="replace")
        if outcome.error is not None and outcome.error.type != EXIT_CODE:
            output += outcome.error.message
        error = StepFailed(what, output, outcome.exit_code)
        if any(text in error.message for text in _NO_SPACE):
            raise ImageUnavailable(f"{DISK_FULL}: {error.message}")
        if outcome.kind is OutcomeKind.LOST:
            raise ImageUnavailable(error.message)
        raise error


class _StepObserver:
    def __init__(self, masker: Masker) -> None:
        self._masker = masker
        self.stdout = self.masked = b""

    def started(self, at: int) -> None: ...
    def called(self, call: JobCall) -> None: ...

    def output(self, at: int, stream: OutputStream, data: bytes) -> None:
        del at
        self.masked = (self.masked + self._masker.feed(stream, bytes(data)))[-MAX_STEP_OUTPUT_BYTES:]
        if stream is OutputStream.STDOUT:
            self.stdout = (self.stdout + data)[-MAX_STEP_RESULT_BYTES:]
