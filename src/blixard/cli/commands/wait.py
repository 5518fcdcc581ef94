"""`blixard wait`."""

from __future__ import annotations

import time
from typing import Annotated

from blixard.cli.full_disk import monitor_store
from blixard.cli.output import note, print_line
from blixard.cli.parsing.grammar import CommandGroup, Context, examples, option
from blixard.cli.parsing.job_ids import JobIds, resolve_id
from blixard.cli.parsing.quantities import parse_seconds
from blixard.cli.run.running import job_exit_code
from blixard.client.async_client import AsyncClient
from blixard.client.results import LostFilesFilter, describe_outcome
from blixard.domain.rules.batch import is_batch_id
from blixard.domain.rules.limits import MAX_BATCH_JOBS, MAX_WAIT_SECONDS
from blixard.domain.state_machine import JobState
from blixard.errors import BatchNotFound, InvalidRequest, NotFound, WaitTimedOut

app = CommandGroup()


@app.command(
    help="Wait for jobs to finish and print their outcomes. In embedded mode, this also runs them. A map id selects "
    "all jobs in the map. Exits with 0 if all jobs completed, 124 after --timeout, and otherwise with the code of the "
    "first unsuccessful job, as for `blixard run`.",
    epilog=examples("wait last", "wait fetch count report", "wait --timeout 10m nightly"),
)
def wait(
    ctx: Context,
    job_ids: JobIds = None,
    timeout: Annotated[
        str | None, option(metavar="TIME", help="Maximum time to wait: 90s, 10m. The jobs are not cancelled.")
    ] = None,
) -> int:
    if not job_ids:
        raise InvalidRequest("missing job id", field="ID", hint="blixard wait last")
    seconds = None if timeout is None else parse_seconds(timeout, "--timeout")

    async def run_with_client(client: AsyncClient) -> int:
        deadline = None if seconds is None else time.monotonic() + seconds
        async with monitor_store(client):
            codes = [
                await (_wait_for_map if is_batch_id(job_ref) else _wait_for_job)(client, job_ref, deadline)
                for job_ref in job_ids
            ]
        return next((code for code in codes if code), 0)

    return ctx.obj.call(run_with_client)


async def _wait_for_job(client: AsyncClient, job_ref: str, deadline: float | None) -> int:
    job_id = await resolve_id(client, job_ref)
    try:
        result = await client.result(
            job_id, timeout=None if deadline is None else max(0.0, deadline - time.monotonic())
        )
    except WaitTimedOut as error:
        raise WaitTimedOut(f"{job_id} did not finish in time; it was not cancelled") from error
    print_line(f"{job_id}\t{result.state}")
    if result.state is not JobState.COMPLETED:
        note(describe_outcome(result))
        if result.error is not None and result.error.hint:
            note(f"hint: {result.error.hint}")
    elif result.not_kept is not None:
        note(result.not_kept.describe())
    return job_exit_code(result)


async def _wait_for_map(client: AsyncClient, batch: str, deadline: float | None) -> int:
    position, done, losses = 0, False, LostFilesFilter()
    codes: dict[str, int] = {}  # If a job is retried meanwhile, its latest result counts.
    while not done:
        remaining = MAX_WAIT_SECONDS if deadline is None else deadline - time.monotonic()
        try:
            page = await client.batch_results(
                batch, after=position, limit=MAX_BATCH_JOBS, wait=min(max(remaining, 0.0), MAX_WAIT_SECONDS)
            )
        except BatchNotFound:
            raise
        except NotFound as deleted:  # The map has finished, and this command needs none of its values.
            note(deleted.message)
            break
        for result in page.results:
            codes.pop(result.id, None)
            if exit_code := job_exit_code(result):
                codes[result.id] = exit_code
            if result.not_kept is not None and (warning := losses.get_new_warning(result.not_kept)) is not None:
                note(f"{result.id}: {warning}")
        position, done = page.position, page.done
        if not done and remaining <= 0 and not (await client.batch(batch)).done:
            raise WaitTimedOut(f"{batch} did not finish in time; it was not cancelled")
    counts = (await client.batch(batch)).counts
    print_line(f"{batch}\t{', '.join(f'{count} {state}' for state, count in counts.items())}")
    return next(iter(codes.values()), 0)
