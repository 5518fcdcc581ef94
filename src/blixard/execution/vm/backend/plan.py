"""Plan an attempt in a VM: the VM's size and the messages for its guest. Host files are read but never modified."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence

import msgspec

from blixard.domain.artifact import OUTPUT, OUTPUT_VARIABLE
from blixard.domain.payload import CommandPayload, FunctionPayload, ScriptPayload
from blixard.domain.requirements import VmMode
from blixard.domain.rules.limits import MIB
from blixard.execution.backends.access import JobAccess, MountKind, find_home_links, get_hidden_paths, resolve_access
from blixard.execution.backends.contract import BackendSettings, Execution, MountedImage
from blixard.execution.backends.environment import SYSTEM_PATH, job_variables
from blixard.execution.backends.executor.messages import CallBatch, encode
from blixard.execution.backends.files.placeholders import check_placeholder
from blixard.execution.backends.outcomes import AttemptRefused, refused_outcome
from blixard.execution.backends.processors import get_cpu_limit
from blixard.execution.backends.requests import build_executor_call, command_args, encode_python_task, find_placeholders
from blixard.execution.backends.sandbox.layout import is_subpath
from blixard.execution.backends.sandbox.plan import CODE, HOME, OWN_WORK, TEMPORARY, WORK
from blixard.execution.backends.vm_disks import NO_DISKS
from blixard.execution.guest.protocol import DISKS, TELL
from blixard.execution.vm.agent_link import GuestBind, GuestLimits, JobOrder
from blixard.execution.vm.backend.files import FileSource, FileTransferError, FileUpload, collect_files
from blixard.execution.vm.lease import DEFAULT_IMAGE, VmRequirements

GUEST_MEMORY_MB = 64
"""Memory reserved for the guest's kernel, agent and root file system."""
MEMORY_STEPS_MB = (256, 384, 512, 768, 1024, 1536, 2048, 3072, 4096, 6144, 8192, 12288, 16384, 24576, 32768, 65536)
"""The available VM memory sizes. There are few, because a template is kept for each size in use."""


class JobPlan(msgspec.Struct, frozen=True, kw_only=True):
    need: VmRequirements
    order: JobOrder
    files: FileUpload
    packet: bytes | None = None
    """An additional message for the job's runner."""
    returned: dict[str, str] = {}
    """Host paths that the guest may write to, by stream name: writable bind mounts and the output directory."""
    hidden: tuple[str, ...] = ()
    """Host paths within those that the guest may not write to."""


class Grant(msgspec.Struct, frozen=True):
    """A host path that the job sees at ``target``."""

    source: str
    target: str
    writable: bool = False


def plan_job(execution: Execution, settings: BackendSettings) -> JobPlan:
    """Plan a function, script or command. Performs blocking I/O. Raises ``AttemptRefused``."""
    sources: list[FileSource] = []
    packet: bytes | None = None
    argv: tuple[str, ...] = ()
    report_path = ""
    match execution.spec.payload:
        case FunctionPayload(bundle=bundle) | ScriptPayload(bundle=bundle):
            if bundle is not None:
                sources.append(FileSource("code", _get_blob_path(execution, bundle)))
            task = encode_python_task(execution, None if bundle is None else CODE)
            call = build_executor_call(0, execution, places_inputs=False)
            packet = encode(CallBatch(execution.ref.namespace, task, (call,)))
        case CommandPayload(argv=command, bundle=bundle):
            if bundle is not None:
                sources.append(FileSource("code", _get_blob_path(execution, bundle)))
            argv = (*command, *command_args(execution))
            report_path = TELL
        case other:
            raise AttemptRefused(
                refused_outcome("NotSupportedHere", f"virtual machines cannot run a {type(other).__name__}")
            )
    grants: list[Grant] = []
    image = execution.image or MountedImage()
    access = resolve_access(execution)
    has_own_work = access.working_directory is None
    _check_placeholders(access)
    for mount in access.mounts:
        relative = mount.path_in_work
        if mount.link is not None or (mount.kind is MountKind.INPUT and relative is not None and has_own_work):
            sources.append(FileSource(f"work/{relative}", mount.source, link=mount.link))
        else:
            grants.append(Grant(mount.source, mount.target, mount.writable))
    if not image.is_writable:
        sources += _list_home_links(execution, grants)
    order = JobOrder(
        entry="command" if argv else "python",
        argv=argv,
        environment={
            **base_environment(WORK if has_own_work else OWN_WORK),
            **({"HOME": "/root", "DEBIAN_FRONTEND": "noninteractive"} if image.is_writable else {}),
            **({"PWD": WORK} if argv else {}),  # Commands expect PWD, since shells set it.
            **image.environment,
            **execution.spec.environment,
            **job_variables(execution, report_path),
        },
        max_output=execution.spec.max_output_bytes,
        disks=tuple(name for name in DISKS if getattr(image.disks, name)),
        python=image.python,
        as_root=image.is_writable,
    )
    return complete_plan(execution, settings, order, sources, grants, packet)


def _list_home_links(execution: Execution, grants: Sequence[Grant]) -> list[FileSource]:
    """Return the symlinks that show granted files of the user's home directory in the job's."""
    targets = [grant.target for grant in grants if is_subpath(grant.target, HOME)]
    return [
        FileSource(f"home{link.removeprefix(HOME)}", source, link=source)
        for link, source in find_home_links(execution.spec.grants, HOME).items()
        if not any(is_subpath(link, target) or is_subpath(target, link) for target in targets)
    ]


def _check_placeholders(access: JobAccess) -> None:
    """Raise ``AttemptRefused`` if an input collides with a file in the job's granted working directory."""
    for placeholder in find_placeholders(access, copies=False):
        if os.path.lexists(placeholder.path):
            try:
                check_placeholder(placeholder)
            except ValueError as error:
                raise AttemptRefused(refused_outcome("GrantRefused", str(error))) from error


def complete_plan(
    execution: Execution,
    settings: BackendSettings,
    order: JobOrder,
    sources: list[FileSource],
    grants: list[Grant],
    packet: bytes | None,
    *,
    runtime_mb: int = 0,
) -> JobPlan:
    """Add the parts of a plan that all job types share. Performs blocking I/O. Raises ``AttemptRefused``.

    ``runtime_mb`` is the memory that the job's process may use on top of the job's own limit.
    """
    names = _assign_stream_names(grants)
    binds = tuple(GuestBind(path=grant.target, name=names[grant.source], writable=grant.writable) for grant in grants)
    sources = [*sources, *(FileSource(f"binds/{name}", source) for source, name in names.items() if "/" not in name)]
    hidden = tuple(get_hidden_paths(settings, execution.spec.grants))
    try:
        files = collect_files(sources, hidden)
    except FileTransferError as refusal:
        hint = "grant fewer files, or use standard isolation, which mounts them instead of copying"
        raise AttemptRefused(refused_outcome("GrantRefused", str(refusal), hint=hint)) from refusal
    except OSError as error:
        raise AttemptRefused(refused_outcome("GrantRefused", f"cannot read one of the job's files: {error}")) from error
    returned = {names[grant.source]: grant.source for grant in grants if grant.writable}
    if execution.output is not None:
        returned[OUTPUT] = execution.output
    memory = settings.get_memory_limit(execution) + runtime_mb
    limits = GuestLimits(
        memory=memory * MIB,
        processes=settings.processes,
        group=get_cpu_limit(execution.spec).settings(2),
        disk=settings.disk_mb * MIB,
        open_files=settings.open_files,
    )
    return JobPlan(
        # Round the file size down, or every script would need the next larger VM and its own template.
        need=_get_vm_requirements(execution, memory + files.size // MIB),
        order=msgspec.structs.replace(
            order,
            limits=limits,
            binds=binds,
            output=execution.output is not None,
            keeps_work_files=execution.keeps_work_files,
        ),
        files=files,
        packet=packet,
        returned=returned,
        hidden=hidden,
    )


def _assign_stream_names(grants: Sequence[Grant]) -> dict[str, str]:
    """Assign each source a stream name. A source inside a read-only directory is sent once, as part of it."""
    writable = {grant.source for grant in grants if grant.writable}
    names: dict[str, str] = {}
    outer: list[str] = []
    for source in sorted({grant.source for grant in grants}, key=lambda path: path.count("/")):
        above = None if source in writable else next((path for path in outer if is_subpath(source, path)), None)
        if above is not None:
            names[source] = f"{names[above]}/{os.path.relpath(source, above)}"
            continue
        names[source] = str(len(names))
        if source not in writable:
            outer.append(source)
    return names


def vm_memory_mb(megabytes: int) -> int:
    """Return the memory size of a VM whose job needs this many MiB."""
    wanted = megabytes + GUEST_MEMORY_MB
    return next((step for step in MEMORY_STEPS_MB if step >= wanted), wanted)


def base_environment(own_work: str = WORK) -> dict[str, str]:
    return {
        "PATH": SYSTEM_PATH,
        "HOME": HOME,
        "TMPDIR": TEMPORARY,
        "LANG": "C.UTF-8",
        OUTPUT_VARIABLE: f"{own_work}/{OUTPUT}",
    }


def _get_vm_requirements(execution: Execution, megabytes: int) -> VmRequirements:
    spec = execution.spec
    requirements = spec.requirements
    return VmRequirements(
        namespace=execution.ref.namespace,
        memory_mb=vm_memory_mb(megabytes),
        image=requirements.image or DEFAULT_IMAGE,
        vcpus=max(1, math.ceil(requirements.cpus or 1)),
        network=spec.grants.network,
        mode=requirements.vm_mode or VmMode.EPHEMERAL,
        labels=requirements.labels,
        job_id=execution.ref.job_id,
        disks=NO_DISKS if execution.image is None else execution.image.disks,
    )


def _get_blob_path(execution: Execution, digest: str) -> str:
    path = execution.blobs.get(digest)
    if path is None:
        raise AttemptRefused(refused_outcome("InputMissing", f"the blob {digest} is not on this worker"))
    return str(path)
