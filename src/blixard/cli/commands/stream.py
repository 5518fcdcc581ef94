"""`blixard stream`."""

from __future__ import annotations

from blixard.cli.error_report import show_error
from blixard.cli.parsing.grammar import CommandGroup, Context, examples
from blixard.cli.parsing.job_ids import Id, resolve_id
from blixard.cli.run.running import job_exit_code, print_stream
from blixard.client.async_client import AsyncClient
from blixard.client.results import describe_outcome
from blixard.domain.state_machine import JobState

app = CommandGroup()


@app.command(
    help="Stream all values that a job yields or emits, one JSON value per line. Exits with the job's exit code when "
    "the job finishes. If a retry withdraws a printed value, the stream starts again on a terminal, and the command "
    "fails otherwise.",
    epilog=examples("stream last", "stream job_01jd… | jq .price"),
)
def stream(ctx: Context, job_id: Id) -> int:
    async def run_with_client(client: AsyncClient) -> int:
        found = await resolve_id(client, job_id)
        await print_stream(client, found)
        end = await client.result(found)
        if end.state is not JobState.COMPLETED:
            show_error(describe_outcome(end), end.error.hint if end.error else None)
        return job_exit_code(end)

    return ctx.obj.call(run_with_client)
