"""Translate an attempt's spec into the messages for its runner."""

from __future__ import annotations

import os
from pathlib import PurePosixPath

import msgspec

from blixard.domain.artifact import OUTPUT
from blixard.domain.payload import FunctionPayload, ScriptPayload
from blixard.domain.rules.limits import KIB
from blixard.execution.backends.access import JobAccess, MountKind, resolve_access
from blixard.execution.backends.contract import Execution
from blixard.execution.backends.executor.messages import CallSpec, ExecutorCall, encode
from blixard.execution.backends.outcomes import AttemptRefused, refused_outcome
from blixard.execution.backends.zygote.messages import InputPlacement, Placeholder

MAX_ARG_BYTES = 128 * KIB - 1
"""The kernel's MAX_ARG_STRLEN without the terminating null."""


def command_args(execution: Execution) -> list[str]:
    """Return the arguments of a command. Raises ``AttemptRefused``."""
    try:
        args = msgspec.json.decode(execution.arguments, type=list[str])
    except msgspec.DecodeError as error:
        message = f"command arguments must be a JSON list of strings: {error}"
        raise AttemptRefused(refused_outcome("InvalidArguments", message)) from error
    if any("\0" in arg for arg in args):
        raise AttemptRefused(refused_outcome("InvalidArguments", "command arguments cannot contain null characters"))
    variables = (f"{name}={value}" for name, value in execution.spec.environment.items())
    longest = max((len(arg.encode()) for arg in (*args, *variables)), default=0)
    if longest > MAX_ARG_BYTES:
        message = f"a command argument or environment variable is {longest} bytes; the Linux limit is {MAX_ARG_BYTES}"
        raise AttemptRefused(refused_outcome("InvalidArguments", message, hint="pass the data as an input file"))
    return args


def encode_python_task(execution: Execution, root: str | None) -> bytes:
    """Return the encoded task of a Python job. ``root`` is the bundle's path as the job sees it."""
    spec = execution.spec
    memory_mb = spec.requirements.memory_mb
    match spec.payload:
        case FunctionPayload(function=function, encoding=encoding):
            task = CallSpec(root, function, str(encoding), None, spec.environment, memory_mb, spec.name, spec.timeout)
        case ScriptPayload(path=path):
            task = CallSpec(root, None, "json", path, spec.environment, memory_mb, spec.name, spec.timeout)
        case _:
            raise TypeError(f"{type(spec.payload).__name__} is not Python")
    return encode(msgspec.structs.replace(task, workflow=spec.workflow, queue=spec.queue))


def build_executor_call(number: int, execution: Execution, *, places_inputs: bool) -> ExecutorCall:
    """Return the per-attempt part of a task. Raises ``AttemptRefused``.

    If ``places_inputs`` is true, the executor puts the input files in place, because no supervisor or sandbox has.
    """
    inputs = list_input_placements(resolve_access(execution, unsandboxed=True)) if places_inputs else ()
    return ExecutorCall(
        number,
        execution.ref.job_id,
        execution.attempt,
        execution.arguments,
        inputs,
        execution.scheduled_for,
        execution.headers,
        bool(execution.checkpoint or execution.checkpoint_metadata),
        execution.age,
        execution.has_emitted,
    )


def list_input_placements(access: JobAccess) -> tuple[InputPlacement, ...]:
    """Return the files to put in the working directory of an unsandboxed job."""
    inputs: list[InputPlacement] = []
    linked: tuple[str, ...] = ()
    for mount in access.mounts:
        path = mount.path_in_work or mount.target
        is_link = mount.kind is MountKind.HERE
        # A file below a linked directory is already visible through that link.
        if path.startswith(linked):
            continue
        inputs.append(InputPlacement(mount.source, path, is_link=is_link))
        if is_link:
            linked += (f"{path}/",)
    return tuple(inputs)


def find_placeholders(access: JobAccess, *, copies: bool) -> tuple[Placeholder, ...]:
    """Return the placeholders that must exist in a granted working directory.

    If ``copies`` is true, the files are copied with their content, because nothing is mounted over them.
    """
    top = access.working_directory
    if top is None:
        return ()
    within = None if copies else top.source
    out = Placeholder(os.path.join(top.source, OUTPUT), is_directory=True, is_optional=True, top=within)
    found = {OUTPUT: out}
    for mount in access.mounts:
        name = mount.path_in_work
        if name is None or mount is top:
            continue
        for above in reversed(PurePosixPath(name).parents[:-1]):
            path = os.path.join(top.source, above)
            found.setdefault(str(above), Placeholder(path, is_directory=True, top=within))
        source = mount.source if copies else None
        found[name] = Placeholder(os.path.join(top.source, name), os.path.isdir(mount.source), source, top=within)
    return tuple(found.values())
