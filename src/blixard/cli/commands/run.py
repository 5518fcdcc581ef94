"""`blixard run` and `blixard submit`."""

from __future__ import annotations

import os
from typing import Annotated, NamedTuple

import msgspec

from blixard.cli.error_report import INTERRUPTED
from blixard.cli.full_disk import monitor_store
from blixard.cli.interrupts import catch_signals
from blixard.cli.invocation import Invocation
from blixard.cli.output import note, print_line
from blixard.cli.parsing.grammar import TAIL, CommandGroup, Context, Shape, argument, examples, option
from blixard.cli.parsing.options import CliJobOptions, with_job_options
from blixard.cli.run.declaration import check_arguments
from blixard.cli.run.running import RunningJob
from blixard.cli.run.searches import warn_hidden_files
from blixard.cli.run.standard_input import InputSender, find_input, forward_stdin
from blixard.cli.run.submission import PreparedSubmission, find_bundle, has_blobs, prepare, upload
from blixard.cli.run.target import parse_target
from blixard.client.dependencies.stored_code import store_or_keep
from blixard.domain.artifact import OUTPUT
from blixard.domain.identifiers.ids import check_id, new_job_id
from blixard.domain.payload import Runtime
from blixard.domain.spec import MAX_OUTPUT_BYTES, JobSpec
from blixard.errors import IdTaken, StorePaused
from blixard.protocol.jobs import SubmitReply, SubmitRequest
lazy from blixard.cli.local_vms import ensure_image
lazy from blixard.cli.run.missing_files import explain_missing
lazy from blixard.cli.views.job_view import describe_next_step
lazy from blixard.client.async_client import AsyncClient

app = CommandGroup()
Words = Annotated[
    list[str] | None,
    argument(
        metavar="TARGET", help="FILE.py, FILE.sh, FILE.wasm, FILE.py:FUNCTION with JSON arguments, or -- COMMAND."
    ),
]
JobId = Annotated[
    str | None,
    option(
        "--id",
        metavar="ID",
        help="Job id, which makes the submission idempotent. Default: a new id.",
    ),
]
RunStdin = Annotated[
    bool | None,
    option(
        "--stdin/--no-stdin",
        help="Forward stdin to the job. Default: only a pipe or file that the calling process does not read itself.",
    ),
]
SubmitStdin = Annotated[
    bool,
    option("--stdin", help="Read stdin to EOF and store it as the job's input. Default: stdin is not read."),
]


def prepare_from_args(
    ctx: Context, words: list[str] | None, options: CliJobOptions, job_id: str | None
) -> PreparedSubmission:
    """Prepare the job described by the command line. Raises ``InvalidRequest`` or ``LimitExceeded``."""
    invocation = ctx.obj
    if job_id is not None:
        check_id(job_id, field="--id")
    target = parse_target(words or [], ctx.meta.get(TAIL))
    prepared = prepare(target, options, invocation)
    check_arguments(target, "the job")
    if not invocation.quiet:
        warn_hidden_files(target, prepared.spec, find_bundle(target, options), tuple(prepared.inputs))
        _explain_output_directory(prepared, options)
    return prepared


def _explain_output_directory(prepared: PreparedSubmission, options: CliJobOptions) -> None:
    """Explain where a granted `out` directory is mounted, because a job's relative `out` is a different directory."""
    host_path = os.path.abspath(OUTPUT)  # noqa: PTH100 -- must match how grants are made absolute
    granted = OUTPUT in map(os.path.normpath, options.allow_write)
    if granted and not any(host_path in str(word) for word in prepared.words):
        note(f"a job has its own output directory, {OUTPUT} (see `blixard artifacts`); yours is mounted at {host_path}")


def _ensure_image(invocation: Invocation, prepared: PreparedSubmission) -> bool:
    needs = prepared.spec.requirements
    if not needs.in_vm:
        return True

    return ensure_image(invocation, needs)


@app.command(
    shape=Shape.WORDS,
    help="Run a script, function, command or WebAssembly module as a durable job in a sandbox.\n\n"
    "The job's output and any values that it yields are streamed while it runs, and a function's result is printed at "
    "the end. Piped or redirected input becomes the job's stdin. Ctrl-C cancels the job.\n\n"
    "A function gets the options of its decorator, and flags override them. Put flags before a script's name, and the "
    "script's own flags after `--`.\n\n"
    "Exits with the job's exit code, or with 124 (timed out), 125 (worker lost or store unavailable), 130 "
    "(interrupted), 128+n (killed by signal n) or 2 (usage error; nothing was submitted).",
    epilog=examples(
        "run hello.py -- --n 3",
        "run facts.py:measure a.txt 3 '[1, 2]'",
        "run tool.wasm -- --help",
        "run --timeout 30s --input notes.txt -- wc -l notes.txt",
        "run --input data.csv --env LEVEL=2 report.py -- data.csv",
        "run --with 'pandas>=2' report.py",
        "run --requirements uv.lock train.py:fit 3",
        "run -- sort -u < names.txt",
    ),
)
@with_job_options()
def run(
    ctx: Context, words: Words = None, job_id: JobId = None, stdin: RunStdin = None, *, options: CliJobOptions
) -> int:
    invocation = ctx.obj
    prepared = prepare_from_args(ctx, words, options, job_id)
    if not _ensure_image(invocation, prepared):
        note("nothing was submitted")
        return INTERRUPTED
    source = find_input(requested=stdin)
    needs = prepared.spec.requirements
    runtime = prepared.spec.runtime
    invocation.expect_worker(  # a VM can be started early only with the default image
        None if runtime is Runtime.WASM or needs.image else needs.isolation,
        is_command=runtime is Runtime.COMMAND,
        is_simple=_is_simple(prepared),
    )

    def explain(output: str, hint: str | None) -> str | None:
        return explain_missing(prepared, output, hint)

    async def run_with_client(client: AsyncClient) -> int:
        with catch_signals() as interrupt:
            requested = job_id or new_job_id()
            is_limited = "max_output_bytes" in prepared.declaration.options
            max_output = prepared.spec.max_output_bytes if is_limited else MAX_OUTPUT_BYTES
            variant = _Variant(reads=source is not None, max_output=max_output)
            submitted, is_read, _ = await _submit_variant(client, invocation, prepared, requested, variant)
            if invocation.verbose:
                note(f"submitted {submitted}")
            running = RunningJob(
                client,
                submitted,
                explain,
                is_generator=prepared.declaration.is_generator,
                is_ours=submitted == requested,
                quiet=invocation.quiet,
            )
            sent = source if is_read and submitted == requested else None
            async with forward_stdin(client, submitted, sent), monitor_store(client):
                try:
                    return await running.watch(interrupt)
                except StorePaused:
                    if submitted == requested != job_id:  # Repeating the command would run a second job.
                        await client.cancel(submitted)
                    raise

    return invocation.call(run_with_client)


@app.command(
    shape=Shape.WORDS,
    help="Submit a job and print its id once it is stored durably, without waiting for it to run. Takes the same "
    "arguments as `blixard run`.",
    epilog=examples(
        "submit --queue night report.py",
        "submit --delay 2h report.py",
        "submit --after fetch --after-ended cleanup report.py",
        "submit --id nightly-2026-11-23 -- make -C /srv/report",
        "submit --stdin --allow-net -- psql -h localhost shop < dump.sql",
    ),
)
@with_job_options()
def submit(
    ctx: Context, words: Words = None, job_id: JobId = None, stdin: SubmitStdin = False, *, options: CliJobOptions
) -> int:
    invocation = ctx.obj
    prepared = prepare_from_args(ctx, words, options, job_id)
    source = find_input(requested=stdin)

    async def run_with_client(client: AsyncClient) -> int:
        requested = job_id or new_job_id()
        variant = _Variant(reads=source is not None, max_output=prepared.spec.max_output_bytes)
        submitted, is_read, is_new = await _submit_variant(client, invocation, prepared, requested, variant)
        if source is not None and is_read and submitted == requested:
            await InputSender(client, submitted, source, eager=True).send()
        print_line(submitted)
        is_repeated = submitted == job_id and not is_new
        if not invocation.quiet and is_repeated:
            note(f"nothing was submitted, because job {submitted} already exists; use another --id for a new job")
        if not invocation.quiet and prepared.model.after and is_new:
            note(f"the job is waiting for its dependencies; run `blixard why {submitted}` to list them")
        elif not invocation.quiet:
            note(await describe_next_step(client, invocation, submitted))
        return 0

    moves_data = source is not None or has_blobs(prepared)
    return invocation.call(run_with_client) if moves_data else invocation.call_blocking(run_with_client)


def _is_simple(prepared: PreparedSubmission) -> bool:
    """Return whether the job is a command with no options that take effect after it has started."""
    spec, job = prepared.spec, prepared.model
    has_deadlines = any(each is not None for each in (spec.expires, spec.total_timeout, job.run_at, job.delay))
    return spec.runtime is Runtime.COMMAND and not (spec.image or spec.retry.retries or job.after or has_deadlines)


class _Variant(msgspec.Struct, frozen=True):
    """Spec fields that depend on how a job is submitted: whether it reads standard input, and its output limit."""

    reads: bool
    max_output: int


class _Submitted(NamedTuple):
    """A submission's job, whether to send it standard input, and whether this submission created it."""

    id: str
    is_read: bool
    is_new: bool


async def _submit_variant(
    client: AsyncClient, invocation: Invocation, prepared: PreparedSubmission, job_id: str, requested: _Variant
) -> _Submitted:
    """Submit the job. If it already exists, it keeps its code."""

    async def submit(spec: JobSpec) -> _Submitted:
        return await _try_variants(client, invocation, msgspec.structs.replace(prepared, spec=spec), job_id, requested)

    submitted, difference = await store_or_keep(
        client, prepared.spec, prepared.bundle, submit, lambda: client.job(job_id)
    )
    if difference:
        note(f"job {job_id} already exists and keeps its code, although {difference}")
    return submitted


async def _try_variants(
    client: AsyncClient, invocation: Invocation, prepared: PreparedSubmission, job_id: str, requested: _Variant
) -> _Submitted:
    """Submit the job as ``_submit_variant`` does, but only with the code of ``prepared``.

    Repeating a command with the same id refers to the same job, even if one invocation was `submit` or ran in a
    terminal. The other variants are therefore tried when the id is taken.
    """
    sizes = dict.fromkeys((requested.max_output, prepared.spec.max_output_bytes, MAX_OUTPUT_BYTES))
    variants = [_Variant(reads, size) for reads in (requested.reads, not requested.reads) for size in sizes]
    first_conflict: IdTaken | None = None
    for variant in variants:
        spec = msgspec.structs.replace(prepared.spec, stdin=variant.reads, max_output_bytes=variant.max_output)
        try:
            reply = await _submit(client, invocation, msgspec.structs.replace(prepared, spec=spec), job_id)
        except IdTaken as conflict:
            first_conflict = first_conflict or conflict
        else:
            return _Submitted(reply.ids[0], is_read=variant == requested and requested.reads, is_new=reply.created > 0)
    assert first_conflict is not None
    raise first_conflict


async def _submit(
    client: AsyncClient, invocation: Invocation, prepared: PreparedSubmission, job_id: str
) -> SubmitReply:
    """Submit the job. If another job holds the unique key, report that; the reply then has that job's id."""
    job = await upload(client, prepared, job_id)
    reply = await client.submit_many(SubmitRequest(spec=prepared.spec, jobs=[job]))
    submitted = reply.ids[0]
    if submitted != job.id and job.unique is not None and not invocation.quiet:
        note(
            f"job {submitted} already holds the unique key {job.unique.key!r}: "
            f"returning its id instead of submitting a new job"
        )
    return reply
