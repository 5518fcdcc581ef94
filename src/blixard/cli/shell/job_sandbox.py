"""`blixard sandbox create --from-job ID`: create a sandbox with a job's code, inputs, environment and grants."""

from __future__ import annotations

import shlex

import msgspec

from blixard.cli.output import note
from blixard.client.async_client import AsyncClient
from blixard.client.programs import run_program
from blixard.domain.grants import InputFile
from blixard.domain.payload import CommandPayload, Encoding, FunctionPayload, Runtime, ScriptPayload
from blixard.domain.requirements import Isolation
from blixard.errors import NotSupportedHere
from blixard.protocol.boxes import CreateSandboxRequest, SandboxView
from blixard.protocol.bulk import Recipe
from blixard.sdk.sandbox_requests import build_command_request, create_sandbox, request_from_spec

MAX_SHOWN_BYTES = 1024
"""Larger arguments are not printed."""
ARCHIVE = ".code.tar"
CODE = "/work/code"
JOB_CODE = '"$PYTHONPATH"'
"""Refers to the code directory in a job's command. It is replaced because a sandbox's PYTHONPATH has more entries."""
OPTIONS = ("environment", "grants", "memory_mb", "cpus", "secrets", "image")
"""Options copied from the job. Its queue and limits are left out, because the job already counted against them."""
UNPACK = f"mkdir {CODE} && tar -xf {ARCHIVE} -C {CODE} && rm {ARCHIVE}"


def check_shell_supported(recipe: Recipe) -> None:
    """Raise ``NotSupportedHere`` for jobs whose sandbox cannot run a shell."""
    if (app := recipe.spec.requirements.app) is not None:
        raise NotSupportedHere(
            f"the job belongs to the installed app {app}, so its code was not uploaded",
            hint="call its function in a Python shell of the project",
        )
    if recipe.spec.runtime is Runtime.WASM:
        raise NotSupportedHere(
            "a Wasm job's sandbox cannot run a shell or any other program",
            hint=f"run it again with the same inputs (`blixard rerun {recipe.id}`), then inspect its output with "
            f"`blixard logs` and its files with `blixard artifacts`",
        )


def rerun_command(recipe: Recipe) -> str | None:
    """Return a command that reruns the job in the shell, or None if its arguments are too large or not JSON."""
    if recipe.arguments_blob is not None or len(recipe.arguments) > MAX_SHOWN_BYTES:
        return None
    arguments = msgspec.json.decode(recipe.arguments)
    match recipe.spec.payload:
        case CommandPayload(argv=argv):
            return shlex.join([*argv, *arguments])
        case ScriptPayload(path=path):
            return f'python3 "$PYTHONPATH"/{shlex.join([path, *arguments])}'
        case FunctionPayload(function=function, encoding=Encoding.JSON):
            module, _, name = function.partition(":")
            args, kwargs = arguments
            args = ", ".join([*map(repr, args), *(f"{key}={value!r}" for key, value in kwargs.items())])
            return shlex.join(["python3", "-c", f"import {module}; print({module}.{name}({args}))"])
    return None


async def create_job_sandbox(
    client: AsyncClient, job_id: str, name: str, idle_timeout: float, keep: float
) -> SandboxView:
    """Create the sandbox and print how to run the job in it.

    Raises ``InvalidRequest`` or ``NotSupportedHere`` for a job that cannot run in a persistent sandbox.
    """
    recipe = await client.recipe(job_id)
    check_shell_supported(recipe)
    needs = recipe.spec.requirements
    base = request_from_spec(recipe.spec, name=name, idle_timeout=idle_timeout, keep=keep)
    request = CreateSandboxRequest(
        id=base.id,
        name=name,
        idle_timeout=idle_timeout,
        keep=keep,
        isolation=Isolation.STANDARD if needs.isolation is Isolation.MINIMAL else needs.isolation,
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
