"""`blixard mcp`."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import msgspec

from blixard.cli.output import note
from blixard.cli.parsing.grammar import CommandGroup, Context, Shape, examples, option
from blixard.cli.parsing.options import CliJobOptions, with_job_options
from blixard.domain.payload import FunctionPayload
from blixard.errors import InvalidRequest
lazy from blixard.cli.parsing.quantities import parse_seconds, parse_share
lazy from blixard.cli.run.submission import make_spec
lazy from blixard.client.blocking import Client
lazy from blixard.config.private_paths import find_private_paths
lazy from blixard.protocol.boxes import check_supported
lazy from blixard.server.mcp.limits import AgentLimits
lazy from blixard.server.mcp.server import McpServer
lazy from blixard.server.mcp.sharing import check_intended, real_path
lazy from blixard.server.mcp.tools import Toolset

app = CommandGroup()
ALLOWED = {
    *("allow_read", "allow_write", "allow_net", "allow_host", "key", "env", "secrets"),
    *("queue", "limits", "labels", "cpus", "memory_mb", "image", "isolation"),
}
"""Job options that the user can apply to all of an agent's sandboxes and jobs."""


@app.command(
    shape=Shape.SECTIONED,
    help=(
        "Serve sandboxes and the job queue to an AI agent over the Model Context Protocol (stdio). The agent "
        "launches this command. Access to host files and the network is denied unless granted by these options."
    ),
    epilog=examples("mcp --share-dir ~/project", "mcp --share-dir ~/project --allow-host pip"),
)
@with_job_options(only=ALLOWED)
def mcp(
    ctx: Context,
    options: CliJobOptions,
    shared: Annotated[
        list[str] | None,
        option(
            "--share-dir",
            "--share",
            metavar="DIR",
            help="Allow the agent to copy files to and from this directory. Repeatable.",
        ),
    ] = None,
    job_share: Annotated[
        str | None,
        option(
            "--fair-share",
            "--job-share",
            metavar="KEY[:WEIGHT]",
            help="Fair-share key for the agent's sandboxes and jobs.",
        ),
    ] = None,
    max_sandboxes: Annotated[int, option(metavar="N", help="Maximum number of sandboxes for agents.")] = 10,
    idle: Annotated[str, option(metavar="TIME", help="Pause a sandbox after this much idle time.")] = "10m",
    no_jobs: Annotated[bool, option("--no-jobs", help="Do not allow the agent to submit jobs.")] = False,
) -> int:
    check_supported(options.isolation)
    check_intended("--share-dir", shared or [])
    check_intended("--allow-read", options.allow_read)
    check_intended("--allow-write", options.allow_write)
    directories = [real_path(path) for path in shared or []]
    for path in directories:
        if not path.is_dir():
            raise InvalidRequest(f"directory not found: {path}", field="--share-dir")
    spec = make_spec(FunctionPayload(function="agent:any"), options, "agent", is_remote=ctx.obj.is_remote)
    if job_share is not None:
        spec = msgspec.structs.replace(spec, share=parse_share(job_share, "--fair-share"))
    limits = AgentLimits(
        spec=spec,
        shared=tuple(directories),
        private=find_private_paths(ctx.obj.config.settings, os.environ),
        max_sandboxes=max_sandboxes,
        idle_timeout=parse_seconds(idle, "--idle"),
        jobs=not no_jobs,
        is_served=ctx.obj.is_served,
    )
    if sys.stdin.isatty():
        note(
            "this command is meant to be launched by an agent, which connects over stdio; press Ctrl-C to exit\n"
            'to connect Claude Code: claude mcp add blixard -- blixard mcp --share-dir "$PWD"'
        )
    # Redirect stray output to standard error, so that it cannot corrupt the protocol stream.
    with os.fdopen(os.dup(sys.stdout.fileno()), "wb") as target, Client(ctx.obj.connect) as client:
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
        tools = Toolset(client, limits, Path.cwd(), data_dir=ctx.obj.config.settings.storage.data_dir)
        McpServer(tools).run(sys.stdin.buffer, target)
    return 0
