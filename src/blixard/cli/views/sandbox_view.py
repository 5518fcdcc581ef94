"""Format the details of a sandbox."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator, Sequence

import msgspec

from blixard.cli.output import format_time, truncate_end
from blixard.cli.views.job_view import format_fields
from blixard.domain.requirements import JobRequirements
from blixard.domain.text.quantities import format_duration, plural
from blixard.domain.text.spec_text import describe_grants, describe_limits, describe_requirements, describe_share
from blixard.protocol.boxes import ProgramView, SandboxState, SandboxView

SHOWN_PROGRAMS = 10
INDENT = 2


def describe_sandbox(view: SandboxView, programs: Sequence[ProgramView]) -> str:
    """Return the output of `blixard sandbox show NAME`. ``programs`` must be ordered newest first."""
    lines = format_fields(_iter_fields(view))
    if programs:
        lines += [
            "",
            "processes",
            *(" " * INDENT + _describe_program(program) for program in programs[:SHOWN_PROGRAMS]),
        ]
    if len(programs) > SHOWN_PROGRAMS:
        lines.append(f"  and {plural(len(programs) - SHOWN_PROGRAMS, 'older one')}")
    return "\n".join(lines)


def _iter_fields(view: SandboxView) -> Iterator[tuple[str, str]]:
    yield "id", view.id
    yield "name", view.name or ""
    yield "state", f"{view.state}: {view.reason.removeprefix(f'{view.state}: ')}"
    yield "isolation", view.isolation
    yield "image", "" if view.image is None else msgspec.json.encode(view.image).decode()
    yield "worker", view.worker or ""
    yield "checkpoint", format_time(view.checkpoint_at) if view.checkpoint_at else ""
    yield "queue", view.queue
    yield "needs", describe_requirements(JobRequirements(cpus=view.cpus, memory_mb=view.memory_mb, labels=view.labels))
    yield "limits", describe_limits(view.limits)
    yield "share", describe_share(view.share)
    yield "tags", ", ".join(view.tags)
    yield "grants", describe_grants(view.grants) or "none (no host files or network)"
    yield "secrets", ", ".join(view.secrets)
    yield "created", format_time(view.created_at)
    yield "used", format_time(view.used_at)
    yield (
        "pauses",
        "" if view.state is SandboxState.ENDED else f"after {format_duration(view.idle_timeout)} without activity",
    )
    yield "expires", format_time(view.expires_at) if view.expires_at else ""


def _describe_program(program: ProgramView) -> str:
    end = str(program.state) if program.exit_code is None else f"exit code {program.exit_code}"
    problem = f": {program.problem}" if program.problem else ""
    line = f"{format_time(program.started_at)}  {end}{problem}  {program.title}"
    return truncate_end(line, shutil.get_terminal_size().columns - INDENT) if sys.stdout.isatty() else line
