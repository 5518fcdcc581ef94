"""Apply a template to a sandbox: copy its writable directories, run its start command, and wait until it is ready."""

from __future__ import annotations

import re
import shlex

from blixard.client.programs import OutputCollector, run_program
from blixard.domain.identifiers.ids import new_id
from blixard.errors import InvalidRequest
from blixard.protocol.boxes import SandboxView, StartProgramRequest
from blixard.server.e2b.request import E2bRequest
from blixard.server.e2b.template_context import HOME, SAVED_HOME, SAVED_WORK, TemplateContext

START_SCRIPT = f"{HOME}/.e2b-start"
"""The sandbox agent runs this file whenever the sandbox resumes without its processes."""
READY_SECONDS = 50.0
"""Shorter than the clients' default timeout for a request."""
_STATE = "/dev/shm/e2b-start"  # noqa: S108 -- inside the sandbox; it lasts exactly as long as the processes


async def _run(request: E2bRequest, sandbox: str, what: str, script: str, seconds: float | None = None) -> str:
    """Run a script and return its output. Raises ``InvalidRequest`` if it fails."""
    command = StartProgramRequest(id=new_id("program"), argv=("/bin/sh", "-c", script), timeout=seconds)
    output = OutputCollector()
    program = await run_program(request.sandboxes, sandbox, command, output.add)
    if program.exit_code != 0:
        raise InvalidRequest(": ".join(filter(None, (f"{what} failed", program.problem, output.text(2)[-1100:]))))
    return output.text(1)


async def measure_work(request: E2bRequest, sandbox: str) -> int:
    """Return the size of the template's working directory in bytes."""
    output = await _run(request, sandbox, "measuring the template's working directory", f"du -sk {SAVED_WORK}")
    return int(found[0]) * 1024 if (found := re.match(r"[0-9]{1,15}", output)) else 0


async def copy_files(request: E2bRequest, view: SandboxView) -> None:
    """Copy what the template's steps put in the directories that the sandbox's own directories hide."""
    script = f"set -e; cp -a {SAVED_HOME}/. {HOME}"
    if work := TemplateContext.of(view.image).work_mount:
        script += f'; cd {shlex.quote(work)}; [ -n "$(ls -A)" ] || cp -a {SAVED_WORK}/. .'
    await _run(request, view.id, "copying the template's files", script)


async def start(request: E2bRequest, view: SandboxView) -> None:
    """Run the start command unless it is running, and wait for the ready command. Raises ``InvalidRequest``."""
    context = TemplateContext.of(view.image)
    if not (context.start or context.ready):
        return
    launch = f"""mkdir {_STATE} || exit
(until ({context.wrap(context.ready)}); do sleep 0.2; done; : >{_STATE}/ready) &
{{ ({context.wrap(context.start)}); echo $? >{_STATE}/status; }} 2>&1 |
    {{ dd bs=4096 count=256 of={_STATE}/output; cat >/dev/null; }}
"""
    # Clients turn a Dockerfile's CMD into a start command with a fixed delay, which is pointless once it has exited.
    on_success = "exit" if re.fullmatch(r"sleep [\d.]+", context.ready) else ":"
    script = f"""[ -e {START_SCRIPT} ] || printf %s {shlex.quote(launch)} >{START_SCRIPT}
sh {START_SCRIPT} >/dev/null 2>&1 &
trap 'tail -c 1000 {_STATE}/output >&2; exit 1' TERM
until [ -e {_STATE}/ready ]; do
    status=$(cat {_STATE}/status 2>/dev/null)
    case $status in '') ;; 0) {on_success};; *) echo "exit status $status" >&2; kill $$;; esac
    sleep 0.05
done"""
    await _run(request, view.id, "the template's start command", script, READY_SECONDS)
