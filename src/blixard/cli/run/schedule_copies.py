"""Detect schedules whose code or input files were edited later. A schedule runs the copies stored with it."""

from __future__ import annotations

import datetime as dt
import os
import socket
from collections.abc import Iterable, Iterator
from pathlib import Path

from msgspec.structs import replace

from blixard.cli.parsing.options import CliJobOptions
from blixard.cli.run.map_inputs import hash_file
from blixard.cli.run.submission import PreparedSubmission, find_bundle, make_payload
from blixard.cli.run.target import Target, TargetKind
from blixard.domain.payload import FunctionPayload, Payload, ScriptPayload, WasmPayload
from blixard.domain.schedule import ScheduleOrigin
from blixard.domain.spec import JobSpec
from blixard.errors import BlixardError
from blixard.protocol.schedules import ScheduleView
lazy from blixard.client.dependencies.code import guess_dependency_files

MAX_CHECKED_SCHEDULES = 100
"""Maximum number of schedules whose files one command checks."""


def find_origin(
    target: Target, options: CliJobOptions, prepared: PreparedSubmission, read_at: dt.datetime
) -> ScheduleOrigin | None:
    """Return where a schedule's files came from, or None if it has none. They were read no earlier than ``read_at``."""
    code = None if target.kind is TargetKind.COMMAND else str(Path(target.file).absolute())
    inputs = {job_path: str(path.absolute()) for job_path, path in prepared.inputs.items()}
    if code is None and not inputs:
        return None
    return ScheduleOrigin(
        host=socket.gethostname(), code=code, include=tuple(options.include), inputs=inputs, read_at=read_at
    )


def describe_changed_files(views: Iterable[ScheduleView]) -> Iterator[str]:
    """Yield a message for each schedule created on this host whose files differ from the stored copies."""
    here = [view for view in views if view.origin is not None and view.origin.host == socket.gethostname()]
    for view in here[:MAX_CHECKED_SCHEDULES]:
        if view.origin is not None and (changed := _find_changed(view, view.origin)):
            yield (
                f"{view.name} runs a copy of {changed}, which has since changed: "
                f"to run the current version, add the schedule again with --replace"
            )


def _find_changed(view: ScheduleView, origin: ScheduleOrigin) -> str | None:
    """Return the first file that differs from its stored copy, ignoring missing and unreadable files."""
    payload = view.spec.payload
    try:
        if origin.code is not None and os.access(origin.code, os.R_OK) and _read_payload(view.spec, origin) != payload:
            return origin.code
        for file in view.job.inputs:
            path = Path(origin.inputs.get(file.path, ""))
            if _is_newer(path, origin.read_at) and hash_file(path) != file.digest:
                return str(path)
    except BlixardError as error:  # The edited file is invalid.
        return None if isinstance(error.__cause__, OSError) else origin.code
    except OSError:
        return None
    return None


def _is_newer(path: Path, read_at: dt.datetime | None) -> bool:
    """Return whether the file may have changed since ``read_at``. Any write also updates the inode's ctime."""
    if not (os.access(path, os.R_OK) and path.is_file()):
        return False
    return read_at is None or path.stat().st_ctime >= read_at.timestamp()


def _read_payload(spec: JobSpec, origin: ScheduleOrigin) -> Payload:
    """Return the payload that adding the schedule again would store."""
    stored, kind, member = spec.payload, TargetKind.SCRIPT, None
    if isinstance(stored, FunctionPayload):
        kind, member = TargetKind.FUNCTION, stored.function.partition(":")[2]
    elif isinstance(stored, WasmPayload):
        kind, member = TargetKind.WASM, stored.function
    elif not isinstance(stored, ScriptPayload):
        return stored
    target = Target(kind=kind, file=origin.code or "", member=member)
    requirements = []
    if spec.image is not None and spec.image.requirements and not spec.image.requirements[0].endswith(".py"):
        requirements = guess_dependency_files(spec.image.requirements, Path(target.file))
    options = CliJobOptions(include=list(origin.include), requirements=requirements)
    bundle = find_bundle(target, options)
    if bundle is not None and not isinstance(stored, WasmPayload) and bundle.matches(stored.bundle):
        return stored
    payload = make_payload(target, options)[0]
    # The encoding of arguments belongs to the schedule, not to the code.
    return replace(payload, encoding=stored.encoding) if isinstance(stored, FunctionPayload) else payload
