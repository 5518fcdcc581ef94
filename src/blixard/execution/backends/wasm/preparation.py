"""Prepare a module's call, its working directory with the inputs, and its granted paths.

WASI can grant only directories, so a granted file is put in an otherwise empty directory that stands in for its parent.
"""

from __future__ import annotations

import itertools
import os
import posixpath
import shutil
from pathlib import Path

from blixard.domain.artifact import OUTPUT, OUTPUT_VARIABLE
from blixard.domain.payload import WasmPayload
from blixard.domain.rules.limits import MIB
from blixard.execution.backends.access import Mount, MountKind, get_hidden_paths, resolve_access
from blixard.execution.backends.contract import BackendSettings, Execution
from blixard.execution.backends.environment import job_variables
from blixard.execution.backends.files.private_paths import mask_hidden_paths
from blixard.execution.backends.outcomes import refusal_error
from blixard.execution.backends.processors import get_cpu_limit
from blixard.execution.backends.sandbox.layout import is_subpath
from blixard.execution.backends.sandbox.plan import WORK, BindMount, SandboxPlan
from blixard.execution.backends.wasm.confinement import mapped_owner, plan_sandbox
from blixard.execution.backends.wasm.messages import Preopen, RunRequest
from blixard.execution.backends.wasm.module_cache import CompiledModule
from blixard.execution.backends.wasm.signature import check_start_export, decode_args, decode_values, find_function

MOUNT_ROOT = "/shown"
"""Sandbox directory for the mounts that the module sees under other names, to avoid the sandbox's own paths."""
SHARED_WORK = "work"
MAX_PREOPENS = 256
_INPUT_OR_CWD = MountKind.INPUT, MountKind.HERE


def build_environment(execution: Execution) -> tuple[tuple[str, str], ...]:
    """Return the spec's environment variables and those that identify the attempt. None are inherited."""
    if execution.spec.clean_environment:
        return tuple(execution.spec.environment.items())
    base = {OUTPUT_VARIABLE: posixpath.join(WORK, OUTPUT)}
    return tuple({**base, **execution.spec.environment, **job_variables(execution)}.items())


def module_path(execution: Execution, payload: WasmPayload) -> Path:
    """Return the path of the module's file. Raises ``AttemptRefused``."""
    path = execution.blobs.get(payload.module)
    if path is None or not path.is_file():
        raise refusal_error("ModuleMissing", f"the module (blob {payload.module}) is not on this worker")
    return path


def plan_call(
    execution: Execution, payload: WasmPayload, module: CompiledModule, settings: BackendSettings, *, number: int = 1
) -> RunRequest:
    """Return the request to run the module, without its files, which the caller adds. Raises ``AttemptRefused``."""
    argv: tuple[str, ...] = (payload.name,)
    values: tuple[int | float, ...] = ()
    if payload.function is None:
        if module.component is None:
            check_start_export(module.functions)
        argv = (payload.name, *decode_args(execution.arguments))
    elif module.component is not None:
        raise refusal_error(
            "FunctionNotFound",
            f"cannot call {payload.function!r}, because a component runs only as a command",
            "omit the function, or build a core module for wasm32-wasip1",
        )
    else:
        kind = find_function(module.functions, payload.function)
        values = decode_values(execution.arguments, payload.function, kind)
    return RunRequest(
        number=number,
        key=module.key,
        artefact=str(module.artefact),
        component=module.component,
        module_memories=module.module_memories,
        argv=argv,
        environment=build_environment(execution),
        stdin=execution.stdin is not None,
        function=payload.function,
        values=values,
        memory_bytes=settings.get_memory_limit(execution) * MIB,
        fuel=settings.wasm_fuel,
        max_output_bytes=execution.spec.max_output_bytes,
    )


def needs_no_files(execution: Execution) -> bool:
    """Return whether the job needs only an empty working directory."""
    return not _resolve_mounts(execution)


def needs_sandbox(execution: Execution) -> bool:
    """Return whether a job needs a sandbox even with minimal isolation: for a nice value or for ``HERE`` mounts."""
    return get_cpu_limit(execution.spec).nice > 0 or any(
        mount.kind is MountKind.HERE for mount in _resolve_mounts(execution)
    )


def prepare_shared_directory(execution: Execution, private: Path) -> tuple[Preopen, ...]:
    """Populate ``private`` for a job in a shared executor, with ``SHARED_WORK`` as its working directory.

    Performs blocking I/O. Raises ``AttemptRefused``.
    """
    work = private / SHARED_WORK
    (work / OUTPUT).mkdir(parents=True)
    parents = _ParentDirectories(private)
    mounts = _resolve_mounts(execution)
    for mount in mounts:
        if mount.kind is MountKind.INPUT:
            if (location := mount.path_in_work) is None:
                parents.copy(mount.target, Path(mount.source))
            else:
                _copy(Path(mount.source), work / location)
    directories = _grant_directories(mounts, parents)
    return _order_preopens([*work_preopens(str(work)), *directories, *parents.preopens()], mounts)


def work_preopens(work: str) -> tuple[Preopen, Preopen]:
    return Preopen(work, WORK, True), Preopen(work, ".", True)


def prepare_sandbox(execution: Execution, settings: BackendSettings) -> tuple[SandboxPlan, tuple[Preopen, ...]]:
    """Return the plan and preopens of a job's sandbox. Raises ``AttemptRefused``."""
    binds: list[BindMount] = []
    preopens = [*work_preopens(WORK)]
    single: dict[str, list[bool]] = {}
    mounts = _resolve_mounts(execution)
    for mount in [*(mount for mount in mounts if mount.kind in _INPUT_OR_CWD), *_granted_mounts(mounts)]:
        if mount.target == WORK:
            binds.append(_bind(mount, f"{MOUNT_ROOT}/here"))
            output = f"{WORK}/{OUTPUT}"  # the module uses the preopen with the longest matching name
            preopens = [
                *work_preopens(f"{MOUNT_ROOT}/here"),
                Preopen(output, output, True),
                Preopen(output, OUTPUT, True),
            ]
        elif mount.kind in _INPUT_OR_CWD and mount.path_in_work is not None:
            binds += _bind_in_work(mount)
        elif os.path.isdir(mount.source):
            target = f"{MOUNT_ROOT}/{len(preopens)}"
            binds.append(_bind(mount, target))
            preopens.append(Preopen(target, mount.target, mount.writable))
        else:
            single.setdefault(posixpath.dirname(mount.target), []).append(mount.writable)
            binds.append(_bind(mount, _parent_target(list(single), mount.target)))
    for number, (parent, files) in enumerate(single.items()):
        preopens.append(Preopen(f"{MOUNT_ROOT}/files{number}", parent, any(files)))
    covered = mask_hidden_paths(binds, get_hidden_paths(settings, execution.spec.grants), settings.scratch)
    return plan_sandbox(settings, covered, get_cpu_limit(execution.spec)), _order_preopens(preopens, mounts)


def _parent_target(parents: list[str], path: str) -> str:
    return f"{MOUNT_ROOT}/files{parents.index(posixpath.dirname(path))}/{posixpath.basename(path)}"


def _bind_in_work(mount: Mount) -> list[BindMount]:
    """Return the bind mounts for an entry of the working directory. An internal symlink is replaced by its target."""
    if mount.link is None:
        return [_bind(mount, mount.target)]
    source = os.path.realpath(mount.source)
    is_visible = os.path.exists(source) and is_subpath(source, os.path.realpath(os.path.dirname(mount.source)))
    return [BindMount(source, mount.target, mount.writable, mapped_owner(source))] if is_visible else []


def _bind(mount: Mount, target: str) -> BindMount:
    return BindMount(mount.source, target, mount.writable, mapped_owner(mount.source))


def remove_job_directory(private: Path) -> None:
    """Delete a job's directory, however deeply nested. Performs blocking I/O."""
    if not private.exists():
        return
    numbers = itertools.count()
    while found := list(private.iterdir()):
        for entry in found:
            if not _is_directory(entry):
                entry.unlink()
                continue
            # Move subdirectories to the top, so that paths stay short and no recursion is needed.
            for child in list(entry.iterdir()):
                if _is_directory(child):
                    child.rename(private / f".{next(numbers)}")
                else:
                    child.unlink()
            entry.rmdir()
    private.rmdir()


def _is_directory(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _resolve_mounts(execution: Execution) -> tuple[Mount, ...]:
    """Return a module's mounts. Raises ``AttemptRefused``."""
    access = resolve_access(execution)
    has_inputs = any(mount.path_in_work is not None for mount in access.filter_by_kind(MountKind.INPUT))
    # WASI cannot overlay inputs on a granted directory.
    return tuple(mount for mount in access.mounts if not (has_inputs and mount.target == WORK))


def _granted_mounts(mounts: tuple[Mount, ...]) -> list[Mount]:
    """Return the mounts that need their own preopen. Raises ``AttemptRefused``."""
    granted = {mount.target: mount for mount in mounts if mount.kind not in _INPUT_OR_CWD}
    return [mount for mount in granted.values() if not _is_covered(mount, granted)]


def _is_covered(mount: Mount, granted: dict[str, Mount]) -> bool:
    """Return whether a granted file is inside a granted directory. Raises ``AttemptRefused`` if that grants less."""
    if mount.kind is MountKind.PLACED or os.path.isdir(mount.source):
        return False
    above = [granted[str(parent)] for parent in Path(mount.target).parents if str(parent) in granted]
    if mount.writable and above and not any(other.writable for other in above):
        raise refusal_error(
            "GrantNotPossible",
            f"{mount.target} is granted for writing but is inside {above[0].target}, which is granted read-only",
            "grant the directory for writing, or put the file elsewhere",
        )
    return bool(above)


def _grant_directories(mounts: tuple[Mount, ...], parents: _ParentDirectories) -> list[Preopen]:
    directories = []
    for mount in _granted_mounts(mounts):
        if os.path.isdir(mount.source):
            directories.append(Preopen(mount.source, mount.target, mount.writable))
        else:
            parents.link(mount.source, mount.target, mount.writable)
    return directories


def _order_preopens(preopens: list[Preopen], mounts: tuple[Mount, ...]) -> tuple[Preopen, ...]:
    """Return the preopens in file descriptor order. Raises ``AttemptRefused``.

    Directories granted at an explicit path come first, because some programs use only the first preopen. If a directory
    is mounted as ``/``, relative paths resolve in it, as in other runtimes.
    """
    targets = {mount.target for mount in mounts if mount.kind is MountKind.PLACED}
    named = [preopen for preopen in preopens if preopen.guest in targets]
    others = [preopen for preopen in preopens if preopen not in named]
    if any(preopen.guest == "/" for preopen in named):
        others = [preopen for preopen in others if preopen.guest != "."]
    arranged = (*named, *others)
    _check_preopens(arranged)
    return arranged


def _check_preopens(preopens: tuple[Preopen, ...]) -> None:
    if len(preopens) > MAX_PREOPENS:
        raise refusal_error(
            "TooManyGrants",
            f"the job's grants span {len(preopens)} directories; the limit for Wasm jobs is {MAX_PREOPENS}",
            "grant a common parent directory",
        )
    seen: set[str] = set()
    for preopen in preopens:
        if preopen.guest in seen:
            raise refusal_error(
                "GrantNotPossible",
                f"two directories would be mounted at {preopen.guest}",
                "grant the whole directory, and put inputs outside /work and the granted paths",
            )
        seen.add(preopen.guest)


class _ParentDirectories:
    """New directories that stand in for the parents of individually granted files."""

    def __init__(self, private: Path) -> None:
        self._private = private
        self._directories: dict[str, tuple[Path, bool]] = {}

    def copy(self, path: str, source: Path) -> None:
        """Expose a copy of ``source`` at ``path``."""
        _copy(source, self._get_directory(path, False) / posixpath.basename(path))

    def link(self, path: str, guest_path: str, writable: bool) -> None:
        """Expose the file at ``guest_path``: as a hard link if it is writable, otherwise as a copy."""
        target = self._get_directory(guest_path, writable) / posixpath.basename(guest_path)
        if not writable:
            _copy(Path(path), target)
            return
        try:
            os.link(path, target)
        except OSError as error:
            raise refusal_error(
                "GrantNotPossible",
                f"cannot grant write access to the single file {path}: {error.strerror}",
                "grant its directory, or use standard isolation",
            ) from error

    def preopens(self) -> list[Preopen]:
        return [Preopen(str(location), path, writable) for path, (location, writable) in self._directories.items()]

    def _get_directory(self, path: str, writable: bool) -> Path:
        parent = posixpath.dirname(path)
        location, before = self._directories.get(parent, (self._private / f"shadow{len(self._directories)}", False))
        location.mkdir(exist_ok=True)
        self._directories[parent] = (location, before or writable)
        return location


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    if source.is_dir():
        shutil.copytree(source, target, copy_function=shutil.copy)
        return
    shutil.copyfile(source, target)
    target.chmod(0o444)
