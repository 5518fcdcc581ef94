"""Environment variables of jobs.

A job inherits nothing from its worker. It gets only the variables defined here and in its spec.
"""

from __future__ import annotations

import functools
import os
import sys
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING

from blixard.domain.artifact import OUTPUT, OUTPUT_VARIABLE
from blixard.domain.job_io.report_line import REPORT_VARIABLE
from blixard.system.platforms import IS_MACOS

if TYPE_CHECKING:
    from blixard.execution.backends.contract import Execution

TICK_VARIABLE = "BLIXARD_SCHEDULED_FOR"
TRACE_VARIABLES = {"TRACEPARENT": "traceparent", "TRACESTATE": "tracestate"}
"""The variables that carry W3C trace context to a program, and the headers that they come from."""
SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
if IS_MACOS:
    SYSTEM_PATH = f"/opt/homebrew/bin:{SYSTEM_PATH}"


def _choose_locale(directory: str = "/usr/share/locale") -> str:
    """Return a UTF-8 locale that exists. macOS has C.UTF-8 only since version 15."""
    names = ("C.UTF-8", "en_US.UTF-8") if IS_MACOS else ()
    return next((name for name in names if os.path.isdir(os.path.join(directory, name))), "C.UTF-8")


def base_environment(*, home: str, temporary: str, working_directory: str) -> dict[str, str]:
    """Return the variables that every job gets. This interpreter's directory comes first on PATH."""
    return {
        "PATH": f"{os.path.dirname(sys.executable)}:{SYSTEM_PATH}",
        "HOME": home,
        "TMPDIR": temporary,
        "LANG": _choose_locale(),
        OUTPUT_VARIABLE: os.path.join(working_directory, OUTPUT),
    }


SET_AT_IMPORT: dict[str, str] = {}
"""Variables set by preloaded libraries. Importing those libraries in the job would set them as well."""
_ZONE = b"TZ"
_encode = functools.partial(str.encode, encoding=sys.getfilesystemencoding(), errors="surrogateescape")


def replace_environment(variables: Mapping[str, str]) -> None:
    """Replace this process's entire environment. Raises ``ValueError``.

    This runs for every job, and the methods of ``os.environ`` would take several times as long.
    """
    wanted = {_encode(name): _encode(value) for name, value in {**SET_AT_IMPORT, **variables}.items()}
    known: dict[bytes, bytes] = os.environ._data  # type: ignore[attr-defined]  # noqa: SLF001 -- Python's cached copy
    for name in known.keys() - wanted.keys():
        os.unsetenv(name)
    for name, value in wanted.items():
        if known.get(name) != value:
            os.putenv(name, value)
    zone = known.get(_ZONE)
    known.clear()
    known.update(wanted)
    if wanted.get(_ZONE) != zone:
        time.tzset()  # libc read TZ before the fork


def identity_variables(
    namespace: str, job_id: str, attempt: int, scheduled_for: str, headers: Mapping[str, str] | None
) -> dict[str, str]:
    """Return the variables that identify an attempt."""
    variables = {"BLIXARD_JOB_ID": job_id, "BLIXARD_ATTEMPT": str(attempt), "BLIXARD_NAMESPACE": namespace}
    if headers:
        variables |= {variable: headers[name] for variable, name in TRACE_VARIABLES.items() if name in headers}
    return variables | {TICK_VARIABLE: scheduled_for} if scheduled_for else variables


def job_variables(execution: Execution, report_path: str = "") -> dict[str, str]:
    """Return the variables that identify the job and locate the pipe on which a command reports to its worker."""
    ref = execution.ref
    variables = identity_variables(
        ref.namespace, ref.job_id, execution.attempt, execution.scheduled_for, execution.headers
    )
    return variables | {REPORT_VARIABLE: report_path} if report_path else variables
