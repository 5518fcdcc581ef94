"""Decide whether `blixard map` starts a map or resumes one, which an older release may have stored."""

from __future__ import annotations

import enum
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec

from blixard.cli.invocation import Invocation
from blixard.cli.parsing.options import CliJobOptions
from blixard.cli.run.declaration import Declaration
from blixard.cli.run.map_inputs import MapInputs
from blixard.cli.run.submission import make_job_template, make_target_spec
from blixard.cli.run.target import Target
from blixard.client.async_client import AsyncClient
from blixard.client.maps.former_maps import FormerMap, choose_former_map, list_former_maps
from blixard.client.maps.similar_maps import RequestedMap, Resumption
from blixard.domain.job import NewJob
from blixard.domain.spec import JobSpec, replace_image
from blixard.domain.text.quantities import plural
from blixard.errors import InvalidRequest
from blixard.protocol.jobs import BatchView
lazy from blixard.cli.run.images import find_former_map
lazy from blixard.execution.bundling.archive import Bundle


class MapMode(enum.Enum):
    NEW = enum.auto()
    """Start a map, unless an identical one has unfinished jobs."""
    FRESH = enum.auto()
    RESUME = enum.auto()
    IGNORE_FILES = enum.auto()


def choose_mode(*, resume: bool, fresh: bool, ignores_files: bool) -> MapMode:
    if fresh and (resume or ignores_files):
        other = "--resume" if resume else "--ignore-project-files"
        raise InvalidRequest(f"--fresh and {other} cannot be combined", field="--fresh", hint="use only one of them")
    if ignores_files:
        return MapMode.IGNORE_FILES
    return MapMode.RESUME if resume else MapMode.FRESH if fresh else MapMode.NEW


class MapCalls(NamedTuple):
    """A map's inputs, and everything that identifies it."""

    inputs: MapInputs
    requested: RequestedMap

    def with_files(self, template: NewJob) -> MapCalls:
        return MapCalls(self.inputs, msgspec.structs.replace(self.requested, inputs=template.inputs))


def describe_calls(spec: JobSpec, inputs: MapInputs, sequence: str | None, bundle: Bundle | None) -> MapCalls:
    # An image from a script header is already covered by the code, so leave it out of the map's identity.
    explicit = replace_image(spec, None) if spec.image and spec.image.if_missing and not spec.image.lock else spec
    project = bundle if bundle is not None and bundle.project is not None else None
    return MapCalls(
        inputs,
        RequestedMap(spec=explicit, total=len(inputs), calls=inputs.iter_records, sequence=sequence, project=project),
    )


class OlderMaps(NamedTuple):
    """What is needed to identify the map that an older release stored for the same command."""

    spec: JobSpec
    target: Target
    declaration: Declaration
    flags: CliJobOptions
    invocation: Invocation
    bundle: Bundle | None

    def describe(self, inputs: MapInputs) -> tuple[MapCalls, JobSpec] | None:
        """Return the map of release 0.9, which has blank lines and no declared options, if it could have run."""
        try:
            spec = make_target_spec(self.spec.payload, self.target, self.declaration, self.flags, self.invocation)
        except InvalidRequest:  # A flag depends on a declared option.
            return None
        spec = spec if self.spec.image is None else replace_image(spec, self.spec.image)
        return describe_calls(spec, inputs.with_blank_lines(), self.flags.sequence, self.bundle), spec

    def list_before_projects(self, spec: JobSpec, inputs: MapInputs) -> list[FormerMap]:
        """Return the maps of the releases that uploaded a project's files in another form."""
        if not (spec.image and spec.image.requirements):
            return []

        listed, file = list(inputs.iter_records()), Path(self.target.file)
        return list_former_maps(
            spec, self.bundle, listed, lambda older: find_former_map(older, file, self.flags, self.invocation, listed)
        )


async def open_map(
    client: AsyncClient, calls: MapCalls, older: OlderMaps, template: NewJob, mode: MapMode, warn: Callable[[str], None]
) -> tuple[BatchView, MapInputs]:
    """Return the batch to run and its inputs. Raises ``InvalidRequest`` without changing an existing map."""
    calls = calls.with_files(template)
    identity = await calls.requested.compute_identity(client)
    if mode is MapMode.FRESH:
        return await calls.requested.start(client, identity), calls.inputs
    stored, former = await _find_stored(client, calls, identity, older, template, mode)
    if mode is MapMode.NEW:
        batch = await stored.requested.find_or_start(client, former.identity)
        _check_finished(batch)
        return batch if batch.created else await calls.requested.start(client, identity), calls.inputs
    items = (stored.inputs[index] for index in range(len(stored.inputs)))
    how = Resumption(
        template=make_job_template(older.flags),  # Declared options cannot have changed: they are part of the code.
        names=((index, item.line) for index, item in enumerate(items) if item.file is None),
        ignores_files=mode is MapMode.IGNORE_FILES,
        warn=warn,
        fresh_hint="use --fresh instead of --resume to recompute everything",
        ignore_option="--ignore-project-files",
    )
    batch = await stored.requested.resume(client, former.identity, how)
    if former.changed_at is not None:
        warn(f"this map was started without {former.ignored}: use --fresh to recompute it")
    if stored.requested.spec != calls.requested.spec:
        warn("this map was started without the options of the decorator, which its existing jobs do not get")
    if len(stored.inputs) > len(calls.inputs):
        warn("this map was started with the blank lines as inputs, and keeps them")
    return batch, stored.inputs


async def _find_stored(
    client: AsyncClient, calls: MapCalls, identity: str, older: OlderMaps, template: NewJob, mode: MapMode
) -> tuple[MapCalls, FormerMap]:
    """Return the form in which an older release stored this map, or else today's."""
    current = calls, FormerMap(identity, None)
    if (described := older.describe(calls.inputs)) is None:
        return current
    old, old_identity = described[0].with_files(template), identity
    if msgspec.structs.replace(old.requested, calls=calls.requested.calls) != calls.requested:
        old_identity = await old.requested.compute_identity(client)
    maps = [] if old_identity == identity else [FormerMap(old_identity, None)]
    if not template.inputs:  # The releases before those projects had no --input.
        maps += older.list_before_projects(described[1], old.inputs)
    if former := await choose_former_map(client, identity, maps):
        return old, former
    may_be_similar = mode is MapMode.IGNORE_FILES and old_identity != identity
    if may_be_similar and await old.requested.has_similar(client, old_identity):
        return old, FormerMap(old_identity, None)
    return current


def _check_finished(batch: BatchView) -> None:
    if unfinished := sum(count for state, count in batch.counts.items() if not state.is_terminal):
        raise InvalidRequest(
            f"an identical map, {batch.id}, still has {plural(unfinished, 'waiting or running job')}",
            field="--resume",
            hint="add --resume to continue it, or --fresh to start another one",
        )
