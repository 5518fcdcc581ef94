"""Retries a failed pipeline with the current version of its code."""

from __future__ import annotations

import contextlib
import hashlib
import inspect
import os
import shlex
import sys
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from blixard.client.dependencies.code import find_import_roots, get_project_bundler, guess_dependency_files, list_roots
from blixard.client.dependencies.notices import describe_upload
from blixard.client.dependencies.projects import is_project
from blixard.domain.image import Image
from blixard.domain.payload import (
    ELSEWHERE,
    CommandPayload,
    FunctionPayload,
    Payload,
    ScriptPayload,
    WasmPayload,
    required_blobs,
)
from blixard.domain.rules.decorators import find_changed_options
from blixard.domain.spec import JobSpec
from blixard.errors import BlobNotFound, InvalidRequest
from blixard.execution.bundling.archive import Bundle, ProjectFiles, is_data, list_files, read_module
from blixard.execution.bundling.bundler import Bundler, check_defined, import_root, is_installed, module_name
from blixard.execution.bundling.declared_files import read_included
from blixard.execution.bundling.typed import INTERACTIVE_MODULE
from blixard.protocol.bulk import NewCodeRequest, PipelineJobView
from blixard.sdk.options import NOT_STORED_IN_JOBS

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient


class CurrentCode(msgspec.Struct, frozen=True):
    """A job's code as it is on disk now. ``file`` is its entry point, or None if it was bundled from a function."""

    file: Path | None
    content: bytes
    is_changed: bool
    earlier: bytes | None = None
    """The originally submitted bundle, if it is still stored."""
    root: Path | None = None
    """The local directory that corresponds to the root of the bundle."""
    project: ProjectFiles | None = None


class PipelineRetry(msgspec.Struct, frozen=True):
    """The jobs being retried. ``files`` maps the digest of their original code to the current entry point."""

    jobs: list[PipelineJobView]
    files: dict[str, Path | None]
    warnings: Sequence[str] = ()


class NewCodeRetrier:
    """Retries failed jobs and their pipelines with the current version of their code.

    The code is read from ``file``, or else from files with the original names (see ``find_file``). ``function`` is
    the jobs' function, if this process has it.
    """

    def __init__(
        self, client: AsyncClient, file: Path | None = None, function: Callable[..., object] | None = None
    ) -> None:
        self._client = client
        self._file = file
        self._function = function
        self._current: dict[str, CurrentCode | InvalidRequest] = {}
        """The current code, or the error that explains why it is missing, keyed by the original code's digest."""
        self._stored: dict[str, str] = {}
        self._compared: set[tuple[str, str]] = set()
        self._included: dict[str, dict[str, set[Path] | None]] = {}
        """What ``_find_included`` returned, by the original code's digest and the function."""

    async def retry(self, job_id: str, request: NewCodeRequest) -> PipelineRetry:
        """Requeue a job and the jobs that failed or were cancelled along with it. This fills in ``request.code``.

        Raises the same errors as ``AsyncClient.retry_with_code``. Raises ``InvalidRequest``, and changes nothing, if
        the code is not found, or if a function that would be called again is missing or declares other options.
        """
        planned = (await self._client.retry_with_code(job_id, msgspec.structs.replace(request, dry_run=True))).jobs
        if not planned:
            return PipelineRetry([], {})
        files = await self._find_code(planned, job_id)
        self._check_options(planned)
        if request.dry_run:
            return PipelineRetry(planned, files)
        warnings = []
        for old in files.keys() - self._stored.keys():
            current = self._current[old]
            assert isinstance(current, CurrentCode)  # otherwise it would not be in files
            if current.project is not None and (notice := describe_upload(current.project)):
                warnings.append(notice)
            self._stored[old] = await self._client.put_blob(current.content)
        request = msgspec.structs.replace(request, code={old: self._stored[old] for old in files})
        return PipelineRetry((await self._client.retry_with_code(job_id, request)).jobs, files, warnings)

    def _check_options(self, jobs: Sequence[PipelineJobView]) -> None:
        """Refuse a function whose decorator has changed, since a retry keeps the job's options."""
        for job in jobs:
            if job.code is None or job.function is None or (job.code, job.function) in self._compared:
                continue
            self._compared.add((job.code, job.function))
            code = self._current[job.code]
            if isinstance(code, InvalidRequest) or code.earlier is None:
                continue
            module, _, name = job.function.partition(":")
            old, new = read_module(code.earlier, module), read_module(code.content, module)
            declared = find_changed_options(old, new, name) if old and new else []
            changed = [option for option in declared if option not in NOT_STORED_IN_JOBS]
            if "include" in changed and self._included[job.code][job.function]:
                changed.remove("include")
            if changed:
                raise InvalidRequest(
                    f"a retry cannot apply the changed options of {job.function}: {', '.join(changed)}",
                    field="new_code",
                    hint=f"submit the job again to use them, or restore them until you have retried {job.id}",
                )

    async def _find_code(self, jobs: Sequence[PipelineJobView], job_id: str) -> dict[str, Path | None]:
        """Return the current entry point of each job's code, keyed by the original digest.

        The code of ``job_id`` must be found, unless an explicit file matches the code of other jobs.
        """
        users: dict[str, list[PipelineJobView]] = {}
        for job in sorted(jobs, key=lambda job: job.id != job_id):
            if job.code is not None:
                users.setdefault(job.code, []).append(job)
        files: dict[str, Path | None] = {}
        errors = []
        for old, calling in users.items():
            current = await self._read(old, calling[0].id, is_own=calling[0].id == job_id)
            if isinstance(current, InvalidRequest):
                if calling[0].id == job_id and self._file is None:
                    raise current
                errors.append(current)
                continue
            _check_functions(current.file, calling)
            await self._add_included(old, current, calling, is_own=calling[0].id == job_id)
            files[old] = current.file
        if not files and (self._file or (await self._client.recipe(job_id)).spec.requirements.app is None):
            raise next(iter(errors), None) or InvalidRequest(
                f"job {job_id} has no code to update", field="new_code", hint=f"blixard retry --pipeline {job_id}"
            )
        return files

    async def _add_included(
        self, old: str, code: CurrentCode, jobs: Sequence[PipelineJobView], *, is_own: bool
    ) -> None:
        """Add the files that the jobs' decorators include now. Unlike other options, ``include`` only selects code."""
        known = self._included.setdefault(old, {})
        functions = {job.function for job in jobs if job.function and job.function not in known}
        added = {function: _find_included(code, function) for function in functions}
        if any(added.values()):
            include = {path for paths in (known | added).values() for path in paths or ()}
            self._current[old] = await self._bundle_again(jobs[0].id, include, is_own=is_own)
            self._stored.pop(old, None)
        known.update(added)

    async def _read(self, old: str, job_id: str, *, is_own: bool) -> CurrentCode | InvalidRequest:
        if old not in self._current:
            try:
                self._current[old] = await self._bundle_again(job_id, (), is_own=is_own)
            except InvalidRequest as error:
                self._current[old] = error
        return self._current[old]

    async def _bundle_again(self, job_id: str, include: Collection[Path], *, is_own: bool) -> CurrentCode:
        spec = (await self._client.recipe(job_id)).spec
        function = self._function if is_own else None
        return await read_current_code(self._client, spec, self._file, function=function, include=include)


def _find_included(code: CurrentCode, function: str) -> set[Path] | None:
    """Return the paths that a function includes, if its source shows them, except for those deleted since it ran."""
    if code.root is None or (paths := read_included(code.content, code.root, function)) is None:
        return None
    earlier = paths if code.earlier is None else read_included(code.earlier, code.root, function)
    return paths - {path for path in earlier or () if not (code.root / path).exists()}


async def read_current_code(
    client: AsyncClient,
    spec: JobSpec,
    file: Path | None = None,
    *,
    function: Callable[..., object] | None = None,
    include: Collection[Path] = (),
) -> CurrentCode:
    """Return the current version of a job's code, with ``include`` and the data files originally sent with it.

    Raises ``InvalidRequest`` if the code is missing or belongs to a different job.
    """
    payload = spec.payload
    (old,) = required_blobs(payload)
    if isinstance(payload, WasmPayload):
        path = file or find_file(payload)
        try:
            content = path.read_bytes()
        except OSError as error:
            raise InvalidRequest(f"cannot read {path}: {error.strerror}", field="new_code") from error
        return CurrentCode(path, content, hashlib.sha256(content).hexdigest() != old)
    try:
        earlier = await client.get_blob(old)
    except BlobNotFound:  # The blob's retention period has expired.
        earlier = None
    sent = [] if earlier is None else list_files(earlier)
    if function is not None and file is None:
        source = Path(inspect.getfile(inspect.unwrap(function)))
        bundler = _get_bundler(spec, source, sent)
        bundle = bundler.bundle_function(function).bundle
        assert bundle is not None  # the original job had a bundle
        bundle = bundler.bundle_function(function, include=[*_existing_files(sent, bundle.root), *include]).bundle
        assert bundle is not None
    else:
        file = file or find_file(payload)
        bundle = _bundle(spec, file, sent, include)
    return CurrentCode(file, bundle.archive, not bundle.matches(old), earlier, bundle.root, bundle.project)


def _bundle(spec: JobSpec, path: Path, sent: Sequence[str], include: Collection[Path]) -> Bundle:
    """Bundle the file with the previously ``sent`` files that still exist, which imports alone may not reach."""
    payload = spec.payload
    bundler = _get_bundler(spec, path, sent)
    if isinstance(payload, ScriptPayload):
        script = bundler.bundle_script(path, include=[*_existing_files(sent, path.resolve().parent), *include])
        _check_name(path, script.path, payload.path)
        return script.bundle
    assert isinstance(payload, FunctionPayload)
    module, _, name = payload.function.partition(":")
    kept = _existing_files(sent, import_root(path.resolve()))
    code = bundler.bundle_reference(f"{path}:{name}", include=[*kept, *include])
    _check_name(path, code.function.partition(":")[0], module)
    assert code.bundle is not None  # an explicit file is never treated as an installed module
    return code.bundle


def _get_bundler(spec: JobSpec, file: Path, sent: Sequence[str]) -> Bundler:
    """Return a bundler for the local projects near ``file``, if the job's image or the ``sent`` files need them."""
    stored = () if spec.image is None else spec.image.requirements
    # A child has its workflow's bundle, even without the workflow's image.
    elsewhere = [Path(name) for name in sent if name.startswith(f"{ELSEWHERE}/")]
    if not (stored or elsewhere):
        return Bundler()
    first, *others = guess_dependency_files(stored, file) or [str(file)]
    image = Image(lock=first, requirements=others)
    with contextlib.suppress(InvalidRequest):
        if stored or any(map(is_data, elsewhere)):
            return get_project_bundler(image)
        names = {path.parts[1] for path in elsewhere}
        return Bundler([root for root in find_import_roots(image) if any((root / name).exists() for name in names)])
    return Bundler()


def _existing_files(sent: Sequence[str], root: Path) -> Sequence[str]:
    return [name for name in sent if not name.startswith(f"{ELSEWHERE}/") and (root / name).is_file()]


def find_file(payload: Payload) -> Path:
    """Return the payload's entry point in the current directory or, for a function, in a local import root.

    Raises ``InvalidRequest`` if it is not found.
    """
    roots = [Path()]
    match payload:
        case ScriptPayload(path=name) | WasmPayload(name=name):
            candidates = [name]
        case FunctionPayload(function=function):
            module = function.partition(":")[0]
            if module == INTERACTIVE_MODULE:
                raise InvalidRequest(
                    "the job's code was defined in an interactive session",
                    field="new_code",
                    hint="resubmit the job from that session",
                )
            module_path = module.replace(".", "/")
            candidates = [f"{module_path}.py", f"{module_path}/__init__.py"]
            roots += _list_import_roots()
        case CommandPayload():
            raise InvalidRequest("a command has no code to update", field="new_code")
    for path in (root / name for root in roots for name in candidates):
        if os.path.isfile(path):  # noqa: PTH113 -- never raises
            return path
    raise InvalidRequest(
        f"the job's code was {candidates[0]}, which is not in this directory",
        field="new_code",
        hint=(
            f"change to the file's directory, or pass the path: --new-code PATH/{shlex.quote(Path(candidates[0]).name)}"
        ),
    )


def _list_import_roots() -> list[Path]:
    """Return the import roots of the current project, and those of ``PYTHONPATH`` and editable installs."""
    project = next(filter(is_project, (Path.cwd(), *Path.cwd().parents)), None)
    roots = [] if project is None else list_roots(project)
    return roots + [root for root in map(Path, sys.path) if not is_installed(root.resolve())]


def _check_name(path: Path, actual: str, expected: str) -> None:
    if actual != expected:
        raise InvalidRequest(
            f"the job runs {expected}, but {path} would be {actual}",
            field="new_code",
            hint="restore the file's original name, or submit a new job",
        )


def _check_functions(path: Path | None, jobs: Sequence[PipelineJobView]) -> None:
    """Raise ``InvalidRequest`` if the file lacks a function that one of the jobs calls."""
    for job in jobs:
        module, _, name = (job.function or "").partition(":")
        if path is None or module != module_name(path.resolve()):
            continue
        try:
            check_defined(path, name)
        except InvalidRequest as error:
            raise InvalidRequest(
                f"{error.message}, which job {job.id} calls", field="new_code", hint=error.hint
            ) from error
