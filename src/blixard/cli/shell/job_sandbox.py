"""`blixard sandbox create --from-job ID`: create a sandbox with a job's code, inputs, environment and grants."""

from __future__ import annotations

import msgspec

from blixard.cli.output import note
from blixard.cli.shell.job_shell import check_shell_supported, rerun_command
from blixard.client.async_client import AsyncClient
from blixard.client.programs import run_program
from blixard.domain.grants import InputFile
from blixard.domain.payload import FunctionPayload, ScriptPayload
from blixard.domain.requirements import Isolation
from blixard.protocol.boxes import CreateSandboxRequest, SandboxView
from blixard.protocol.boxes import check_supported as check_place
from blixard.sdk.sandbox_requests import build_command_request, create_sandbox, request_from_spec

ARCHIVE = ".code.tar"
CODE = "/work/code"
JOB_CODE = '"$PYTHONPATH"'
"""Refers to the code directory in a job's command. It is replaced because a sandbox's PYTHONPATH has more entries."""
OPTIONS = ("environment", "grants", "memory_mb", "cpus", "secrets", "image")
"""Options copied from the job. Its queue and limits are left out, because the job already counted against them."""
UNPACK = f"mkdir {CODE} && tar -xf {ARCHIVE} -C {CODE} && rm {ARCHIVE}"


async def create_job_sandbox(
    client: AsyncClient, job_id: str, name: str, idle_timeout: float, keep: float
) -> SandboxView:
    """Create the sandbox and print how to run the job in it.

    Raises ``InvalidRequest`` or ``NotSupportedHere`` for a job that cannot run in a persistent sandbox.
    """
    recipe = await client.recipe(job_id)
    check_shell_supported(recipe)
    needs = recipe.spec.requirements
    check_place(Isolation.STANDARD if needs.isolation is Isolation.MINIMAL else needs.isolation)
    base = request_from_spec(recipe.spec, name=name, idle_timeout=idle_timeout, keep=keep)
    request = CreateSandboxRequest(
        id=base.id,
        name=name,
        idle_timeout=idle_timeout,
        keep=keep,
        inputs=recipe.inputs,
        **{option: getattr(base, option) for option in OPTIONS},
    )
    payload = recipe.spec.payload
    code = payload.bundle if isinstance(payload, FunctionPayload | ScriptPayload) else None
    if code is not None:
        request = msgspec.structs.replace(
            request,
            inputs=(*request.inputs, InputFile(path=ARCHIVE, digest=code)),
            environment={**request.environment, "PYTHONPATH": CODE},
        )
    view = await create_sandbox(client, request, {}, note)
    if code is not None:
        await run_program(
            client.sandboxes,
            view.id,
            build_command_request(UNPACK),
            lambda _, data: note(data.decode(errors="replace")),
        )
    if command := rerun_command(recipe):
        note(f"the job runs: {command.replace(JOB_CODE, CODE)}")
    return view
