"""Warn about code that searches for files that exist here but not in the job, where it would silently find nothing."""

from __future__ import annotations

import glob
import os
import re
import shlex
from itertools import filterfalse
from pathlib import Path

from blixard.cli.output import note
from blixard.cli.run.target import Target, TargetKind
from blixard.domain.requirements import Isolation
from blixard.domain.spec import JobSpec
lazy from blixard.execution.bundling.archive import Bundle
lazy from blixard.execution.bundling.listings import describe_unbundled_file, find_job_patterns, limit_depth

_SEARCHES = re.compile(rb"\b(?:r?glob|iglob|listdir|scandir|iterdir|walk)\(")
MAX_SOURCE_BYTES = 1 << 20


def warn_hidden_files(target: Target, spec: JobSpec, bundle: Bundle | None, inputs: tuple[str, ...] = ()) -> None:
    """Warn if the code searches for files that the job lacks, either next to the code or in the current directory."""
    if target.kind not in {TargetKind.SCRIPT, TargetKind.FUNCTION}:
        return
    if bundle is not None and bundle.searching and (warning := describe_unbundled_file(bundle, spec)):
        note(warning)
    if spec.grants.here is not None or inputs:
        return
    own = Path(target.file).resolve()
    modules = [] if bundle is None else [bundle.root / name for name in bundle.imported_files if name.endswith(".py")]
    for file in dict.fromkeys(
        [own, *filter(Path.is_file, modules)]
    ):  # Modules from elsewhere are not under the bundle's root.
        if found := _find_hidden(file, own, spec):
            pattern, example = found
            grant = (
                ""
                if spec.requirements.isolation is Isolation.MINIMAL
                else ", so use --here to give it access to the current directory"
            )
            note(
                f"{file.name} searches for {shlex.quote(pattern)}, such as {example}; "
                f"a job runs in its own directory{grant}"
            )
            return


def _find_hidden(file: Path, own: Path, spec: JobSpec) -> tuple[str, str] | None:
    """Return the first search pattern in ``file`` that matches here, with an example other than the script ``own``."""
    source = file.read_bytes()
    if not _SEARCHES.search(source) or len(source) > MAX_SOURCE_BYTES:
        return None

    patterns = find_job_patterns(file, spec, file)
    for pattern in sorted(filterfalse(os.path.isabs, patterns), key=lambda pattern: pattern.endswith("*")):
        for example in (name for each in limit_depth(pattern) for name in glob.iglob(each)):  # noqa: PTH207 -- it is a pattern
            if example != own.name:
                return pattern, example
    return None
