"""`blixard artifacts`."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Annotated

import msgspec

from blixard.cli.output import note, print_json, print_line, print_table
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples, option
from blixard.cli.parsing.job_ids import LAST, Id, find_jobs, resolve_id
from blixard.cli.streams import write_out
from blixard.client.async_client import AsyncClient
from blixard.client.downloads import download, download_all
from blixard.domain.artifact import Artifact
from blixard.domain.rules.batch import is_batch_id, parent_batch_id
from blixard.domain.text.quantities import plural
from blixard.errors import InvalidRequest
from blixard.protocol.jobs import ArtifactList
from blixard.protocol.transport.progress import show_progress
from blixard.system.local_paths import parse_local_path

app = CommandGroup()
STANDARD_OUTPUT = "-"


@app.command(
    help="List or download the files that a job wrote to its output directory (BLIXARD_OUTPUT, which is `out` in its "
    "working directory). Its other new files are under work/. The files come from the last finished attempt, even if "
    "it failed. For a map id, each job's files go in a directory named after its input number, unless you pass --flat.",
    epilog=examples(
        "artifacts last",
        "artifacts last --download results/",
        "artifacts job_01jd… report.pdf -o today.pdf",
        "artifacts map_3f…_1 --download thumbnails/ --flat",
    ),
)
def artifacts(
    ctx: Context,
    job_id: Id,
    names: Annotated[list[str] | None, argument(metavar="[NAME]...", help="Files to select. Default: all.")] = None,
    directory: Annotated[
        Path | None,
        option("--download", metavar="DIR", help="Download the files to this directory."),
    ] = None,
    output: Annotated[
        str | None,
        option("--output", "-o", metavar="FILE", help="Write a single artifact to this file (- for stdout)."),
    ] = None,
    flat: Annotated[
        bool,
        option(
            "--flat",
            help="For a map, put all files directly in DIR. Duplicate names are prefixed with the input number.",
        ),
    ] = False,
    as_json: Json = False,
) -> int:
    invocation = ctx.obj
    if flat and not is_batch_id(job_id) and job_id != LAST:
        raise InvalidRequest("--flat applies only to maps", field="--flat", hint="pass a map id, or omit --flat")
    if directory is not None and output is not None:
        raise InvalidRequest("--download and --output are mutually exclusive", field="--output")
    if output == "":
        raise InvalidRequest("--output is empty", field="--output", hint="name a file, or use - for standard output")

    async def run_with_client(client: AsyncClient) -> int:
        batch = parent_batch_id(await resolve_id(client, job_id)) if flat and job_id == LAST else None
        if batch or is_batch_id(job_id):
            return await _show_map(client, batch or job_id, names or [], directory, output, flat=flat, as_json=as_json)
        found = await client.artifacts(await resolve_id(client, job_id))
        selected = _select(found, names or [])
        if output is not None:
            await _write(client, found, selected, output)
        elif directory is not None:
            await download_all(client, selected, directory)
            note(f"downloaded {plural(len(selected), 'artifact')} of {found.id} to {directory}")
        elif not as_json:
            print_table(("NAME", "SIZE", "TYPE", "SHA-256"), [_format_row(artifact) for artifact in selected])
        if as_json:
            print_json({"id": found.id, "attempt": found.attempt, "artifacts": selected})
        elif not selected and not invocation.quiet:
            note(f"{found.id} has no artifacts")
        if job_id == LAST and (batch := parent_batch_id(found.id)) and not invocation.quiet:
            note(f"the job belongs to a map; run `blixard artifacts {batch}` to list the files of all its jobs")
        return 0

    return invocation.call(run_with_client)


async def _show_map(
    client: AsyncClient,
    batch: str,
    names: list[str],
    directory: Path | None,
    output: str | None,
    *,
    flat: bool,
    as_json: bool,
) -> int:
    """List or download the artifacts of a map's jobs.

    Each job gets a directory named after its input number, unless ``flat`` is true.
    """
    if output is not None:
        raise InvalidRequest(
            "--output takes one artifact and cannot be used with a map", field="--output", hint="--download DIR"
        )
    ids = sorted(await find_jobs(client, batch), key=_parse_index)
    listings = [found for job_id in ids if (found := await client.artifacts(job_id)).artifacts]
    selected = [
        (_parse_index(found.id), artifact)
        for found in listings
        for artifact in found.artifacts
        if not names or artifact.name in names
    ]
    named = _flatten_names(selected) if flat else [(f"{index}/{each.name}", each) for index, each in selected]
    if directory is not None:
        await download_all(client, [msgspec.structs.replace(each, name=name) for name, each in named], directory)
        where = "" if flat else ", in one subdirectory per input number (use --flat for a single directory)"
        note(f"downloaded {plural(len(selected), 'artifact')} of {plural(len(ids), 'job')} to {directory}{where}")
    elif not as_json:
        print_table(
            ("NAME", "SIZE", "TYPE", "SHA-256"), [(name, *_format_row(artifact)[1:]) for name, artifact in named]
        )
    if as_json:
        print_json(listings)
    return 0


def _flatten_names(selected: list[tuple[int, Artifact]]) -> list[tuple[str, Artifact]]:
    """Pair each artifact with a unique name, prefixing the input number only where names collide."""
    counts = Counter(artifact.name for _, artifact in selected)
    named = []
    for index, artifact in selected:
        parent, slash, name = artifact.name.rpartition("/")
        unique = artifact.name if counts[artifact.name] == 1 else f"{parent}{slash}{index}-{name}"
        while unique != artifact.name and unique in counts:  # The prefixed name collides with another artifact.
            unique = f"{unique}_"
        named.append((unique, artifact))
    return named


def _parse_index(job_id: str) -> int:
    return int(job_id.rpartition(".")[2])


def _select(found: ArtifactList, names: list[str]) -> list[Artifact]:
    by_name = {artifact.name: artifact for artifact in found.artifacts}
    for name in names:
        if name not in by_name:
            raise InvalidRequest(
                f"job {found.id!r} has no file {name!r}",
                field="NAME",
                hint=f"run `blixard artifacts {found.id}` to list its files",
            )
    return [by_name[name] for name in names] if names else found.artifacts


async def _write(client: AsyncClient, found: ArtifactList, selected: list[Artifact], output: str) -> None:
    if len(selected) != 1:
        raise InvalidRequest(
            f"--output takes one artifact, but {len(selected)} match",
            field="--output",
            hint=f"pass one name from `blixard artifacts {found.id}`, or use --download DIR for all of them",
        )
    if output != STANDARD_OUTPUT:
        size = selected[0].size
        async with show_progress("download", selected[0].name, [size]) as progress:
            with progress.track_file(size):
                await download(client, selected[0], parse_local_path(output, "--output"))
        print_line(output)
        return
    async for chunk in client.stream_blob(selected[0].digest):
        write_out(chunk)


def _format_row(artifact: Artifact) -> tuple[str, ...]:
    return artifact.name, str(artifact.size), artifact.content_type, artifact.digest[:16]
