"""`blixard map`."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import shutil
import time
from pathlib import Path
from typing import Annotated

import msgspec

from blixard.cli.error_report import INTERRUPTED, first_exception
from blixard.cli.full_disk import monitor_store
from blixard.cli.interrupts import catch_signals
from blixard.cli.invocation import Invocation
from blixard.cli.output import note
from blixard.cli.parsing.grammar import CommandGroup, Context, Shape, argument, examples, option
from blixard.cli.parsing.options import CliJobOptions, with_job_options
from blixard.cli.run.declaration import check_arguments, read_declaration
from blixard.cli.run.map_inputs import MapInputs, open_input_list, pipe_example
from blixard.cli.run.map_opening import MapCalls, MapMode, OlderMaps, choose_mode, describe_calls, open_map
from blixard.cli.run.mapping import MapRun
from blixard.cli.run.searches import warn_hidden_files
from blixard.cli.run.standard_input import find_input
from blixard.cli.run.submission import (
    add_declared_options,
    apply_typed_encoding,
    find_bundle,
    make_job_spec,
    make_job_template,
    make_payload,
    map_input_files,
)
from blixard.cli.run.target import Target, TargetKind
from blixard.cli.views.progress import ProgressDisplay, Tally, choose_view, suggest_warm, summarize
from blixard.cli.views.status_line import use_status_line
from blixard.client.async_client import AsyncClient
from blixard.client.submission import check_readable, upload_inputs
from blixard.domain.job import NewJob
from blixard.domain.requirements import Isolation
from blixard.domain.spec import JobSpec, check_applicable, describe_ineffective
from blixard.domain.state_machine import JobState
from blixard.domain.text.quantities import plural
from blixard.errors import InvalidRequest
from blixard.execution.bundling.bundler import split_reference
from blixard.protocol.jobs import BatchView

app = CommandGroup()


class MapRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A validated map that is ready to start. ``code`` is the archive of the function's bundle."""

    spec: JobSpec
    template: NewJob
    code: bytes | None
    lock: bytes | None
    files: dict[str, Path]
    """The files and directories that every job gets, by their paths in the job."""
    calls: MapCalls
    older: OlderMaps
    mode: MapMode = MapMode.NEW
    as_json: bool = False
    keeps_order: bool = False
    concurrency: int | None = None


@app.command(
    shape=Shape.SECTIONED,
    help="Call a function with each input line as its argument, as one durable job.\n\n"
    "Blank lines are skipped. With --resume, the command continues the latest map with the same code, options and "
    "inputs: only jobs that have not completed are run, and existing results are printed again. Exits with 0 if all "
    "jobs completed, 1 if any failed, and 130 if interrupted.",
    epilog=examples(
        "map facts.py:measure files.txt",
        "map --json -k --retries 2 facts.py:measure files.txt > results.jsonl",
        "map --files facts.py:measure files.txt    # sends each job its file",
        "map --resume facts.py:measure < files.txt",
    ),
    context_settings={"allow_extra_args": True},  # _check_arguments rejects them with a better hint.
)
@with_job_options("unique_key", "unique_scope", "unique_policy")
def map(  # noqa: A001 - the command's name
    ctx: Context,
    function: Annotated[str, argument(metavar="FILE.py:FUNCTION", help="Python function to call.")],
    list_name: Annotated[
        str | None,
        argument(metavar="LIST", help="File with one input per line, or - for stdin. Default: piped stdin."),
    ] = None,
    as_json: Annotated[
        bool, option("--json", help="Print one JSON object per line: input, id, state, result.")
    ] = False,
    keep_order: Annotated[
        bool, option("--keep-order", "-k", help="Print the results in the order of the list.")
    ] = False,
    resume: Annotated[bool, option("--resume", help="Keep the results of an identical map, and run the rest.")] = False,
    fresh: Annotated[bool, option("--fresh", help="Start a new map even if an identical one is unfinished.")] = False,
    ignore_project_files: Annotated[
        bool,
        option("--ignore-project-files", help="Resume a map even if input, granted or unimported files have changed."),
    ] = False,
    files: Annotated[
        bool,
        option("--files", help="Treat each line as a file and upload it to its job at the same path."),
    ] = False,
    null_terminated: Annotated[
        bool,
        option("--null", "-0", help="Split inputs on NUL instead of newline, as for find -print0."),
    ] = False,
    concurrency: Annotated[
        int | None, option("--jobs", "-j", metavar="N", min=1, help="Run at most N jobs concurrently.")
    ] = None,
    *,
    options: CliJobOptions,
) -> int:
    invocation = ctx.obj
    list_name = list_name or _default_input_source(function)
    _check_arguments(function, [list_name, *ctx.args])
    mode = choose_mode(resume=resume, fresh=fresh, ignores_files=ignore_project_files)
    with contextlib.closing(MapInputs()) as inputs:
        request = _prepare(invocation, function, list_name, inputs, options, files=files, is_null=null_terminated)
        request = msgspec.structs.replace(
            request, mode=mode, as_json=as_json, concurrency=concurrency, keeps_order=keep_order
        )
        if not len(inputs):
            note(f"{list_name} is empty: nothing to do")
            return 0
        _warn_about_list(inputs, list_name, null_terminated=null_terminated, quiet=invocation.quiet)
        invocation.expect_worker(request.spec.requirements.isolation, is_map=True)
        return invocation.call(lambda client: _map(client, invocation, request))


def _warn_about_list(inputs: MapInputs, list_name: str, *, null_terminated: bool, quiet: bool) -> None:
    if not (null_terminated or quiet) and (warning := inputs.describe_format(list_name)):
        note(warning)
    if inputs.without_file:
        first = inputs.without_file[0]
        count = plural(len(inputs.without_file), "line")
        line = inputs.with_blank_lines()[first - 1].line
        note(f"--files: no local file for {count}, starting with line {first}: {line}")


def _default_input_source(function: str) -> str:
    """Return ``-`` if the list can be read from standard input, and raise ``InvalidRequest`` otherwise."""
    if find_input(requested=None) is None:
        raise InvalidRequest(
            "missing argument 'LIST'",
            field="list",
            hint=f"pass a file with one input per line, or {pipe_example(function)}",
        )
    return "-"


def _check_arguments(function: str, lists: list[str]) -> None:
    """Raise ``InvalidRequest``, with the likely intended command, unless given a function and exactly one list."""
    if ".py:" in lists[0] and ".py:" not in function:
        line = shlex.join([lists[0], function, *lists[1:]])
        raise InvalidRequest("the function must come before the list", field="function", hint=f"blixard map {line}")
    if ".py" not in function and shutil.which(function):
        raise InvalidRequest(
            f"a map calls a Python function, but {function!r} is a command",
            field="function",
            hint=f"call it with subprocess.run, or submit separate jobs: xargs -n 1 blixard submit -- {function}",
        )
    split_reference(function)
    if len(lists) > 1:
        files = "--files " if all(Path(each).is_file() for each in lists) else ""
        raise InvalidRequest(
            f"expected one list, got {plural(len(lists), 'value')}",
            field="list",
            hint=f"pass values as lines: {pipe_example(files + function)}",
        )


def _prepare(
    invocation: Invocation,
    function: str,
    list_name: str,
    inputs: MapInputs,
    flags: CliJobOptions,
    *,
    files: bool,
    is_null: bool,
) -> MapRequest:
    file, name = split_reference(function)
    target = Target(kind=TargetKind.FUNCTION, file=file, member=name)
    payload, code = make_payload(target, flags)
    declaration = read_declaration(target)
    options = add_declared_options(flags, declaration, target, invocation)
    payload = apply_typed_encoding(payload, options)
    check_arguments(target, "each job", "a line of the list")
    spec, lock = make_job_spec(payload, target, declaration, options, invocation)
    template = make_job_template(options)
    if template.unique is not None:
        raise InvalidRequest(
            f"{target.title} declares a unique_key, which several jobs cannot share",
            field="unique_key",
            hint="map a function without it, or submit each job with its own key",
        )
    check_applicable(spec, template.run_at, time.time_ns() // 1000)
    shared = map_input_files(options.input)
    if not invocation.quiet:
        _warn_about_files(target, spec, options, has_inputs=files or bool(shared))
    with open_input_list(list_name, function) as lines:
        inputs.fill(lines, with_files=files, isolation=spec.requirements.isolation, null_terminated=is_null)
    bundle = find_bundle(target, options) if spec.image and spec.image.requirements else None
    assert code is None or isinstance(code, bytes)
    return MapRequest(
        spec=spec,
        template=template,
        code=code,
        lock=lock,
        files=shared,
        calls=describe_calls(spec, inputs, template.sequence, bundle),
        older=OlderMaps(spec, target, declaration, flags, invocation, bundle),
    )


def _warn_about_files(target: Target, spec: JobSpec, options: CliJobOptions, *, has_inputs: bool) -> None:
    if not has_inputs:
        warn_hidden_files(target, spec, find_bundle(target, options))
    for warning in describe_ineffective(spec, has_inputs=has_inputs):
        note(warning)
    if spec.grants.here in spec.grants.write and spec.requirements.isolation is Isolation.MINIMAL:
        note("these jobs share out/ in this directory; write to $BLIXARD_OUTPUT for a separate directory per job")


async def _map(client: AsyncClient, invocation: Invocation, request: MapRequest) -> int:
    await check_readable(client)  # Connect first, so that connection errors do not garble the progress bar.
    with catch_signals() as interrupt, choose_view(quiet=invocation.quiet) as view:
        working = asyncio.create_task(_run_map(client, invocation, request, view), name="map")
        interrupted = asyncio.create_task(interrupt.wait(), name="map: interrupt")
        try:
            await asyncio.wait({working, interrupted}, return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                return working.result()
            _report_interrupted(view, is_served=invocation.is_served, mode=request.mode)
            invocation.prints_client_notes = False  # It would suggest `blixard wait`, which submits no further inputs.
            return INTERRUPTED
        finally:
            working.cancel()
            interrupted.cancel()
            await asyncio.gather(working, interrupted, return_exceptions=True)


def _report_interrupted(view: ProgressDisplay, *, is_served: bool, mode: MapMode) -> None:
    change = {MapMode.NEW: " with --resume", MapMode.FRESH: " with --resume instead of --fresh"}.get(mode, "")
    again = f"the same command{change}"
    if is_served:
        view.warn(
            f"detached: the map keeps running on the server; "
            f"run {again} to reattach, or `blixard cancel` with its id to cancel it"
        )
    else:
        view.warn(f"interrupted: completed jobs are kept; run {again} to resume")


async def _run_map(client: AsyncClient, invocation: Invocation, request: MapRequest, view: ProgressDisplay) -> int:
    for content in (request.code, request.lock):
        if content is not None:
            await client.put_blob(content)
    with use_status_line(enabled=False):  # The map's bar has that line.
        shared = await upload_inputs(client, request.files, "--input", view.warn)
    template = msgspec.structs.replace(request.template, inputs=tuple(shared))
    batch, inputs = await open_map(client, request.calls, request.older, template, request.mode, view.warn)
    if not invocation.quiet:
        _report_batch(view, batch)
    started_at = time.monotonic()
    mapping = MapRun(
        client,
        request.spec,
        inputs,
        batch,
        view,
        as_json=request.as_json,
        template=template,
        concurrency=request.concurrency,
        keeps_order=request.keeps_order,
    )
    try:
        async with monitor_store(client, view.warn):
            tally = await mapping.run()
    except BaseExceptionGroup as group:
        # Tasks that fail together fail for the same reason, so the first error is enough.
        raise first_exception(group) from group
    if not invocation.quiet:
        view.warn(summarize(tally, time.monotonic() - started_at))
        # A job with its own file always gets its own sandbox, so the advice would not help.
        advice = suggest_warm(tally, request.spec, has_inputs=bool(shared))
        if advice and inputs[0].input_file is None:
            view.warn(advice)
    return _exit_code(tally)


def _report_batch(view: ProgressDisplay, batch: BatchView) -> None:
    if batch.created:
        if batch.replaces is not None:
            view.warn(
                f"the code, the options or the list changed: this is a new map ({batch.replaces} is not finished)"
            )
        view.warn(f"map {batch.id}: {plural(batch.total, 'job')}")
        return
    completed = batch.counts.get(JobState.COMPLETED, 0)
    view.warn(f"attached to {batch.id}: {completed:,} of {batch.total:,} already completed")


def _exit_code(tally: Tally) -> int:
    return 0 if tally.completed == tally.total else 1
