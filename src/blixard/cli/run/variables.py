"""Refuse a function whose globals come from variables that are set in this shell, but not in the job."""

from __future__ import annotations

import shlex
from pathlib import Path

from blixard.cli.run.declaration import Declaration
from blixard.cli.run.target import Target
from blixard.domain.spec import JobSpec
from blixard.errors import InvalidRequest
from blixard.execution.bundling.changed_globals import GlobalsCheck


def check_variables(target: Target, declaration: Declaration, spec: JobSpec) -> None:
    """Raise ``InvalidRequest`` unless the job gets each such variable, or the function accepts the difference."""
    try:
        check = GlobalsCheck.of_source(Path(target.file).resolve(), target.member or "")
        differences = check.find_differences((*spec.environment, *spec.secrets))
    except OSError, SyntaxError, ValueError, RecursionError:
        return  # The job reports an imported module that is broken.
    declared = declaration.options.get("job_globals")
    accepted = declared if isinstance(declared, list | tuple) else ()
    if found := [each for each in differences if each.variable and each.name not in accepted]:
        flags = " ".join(f"--env {shlex.quote(name)}" for name in sorted({each.variable for each in found}))
        raise InvalidRequest(
            f"{target.title} does not get this shell's variables: {'; '.join(each.describe() for each in found)}",
            field="--env",
            hint=f"add {flags}, or --secret NAME for a credential; or accept the job's own value with "
            f"job_globals={sorted({each.name for each in found})} in the decorator",
        )
