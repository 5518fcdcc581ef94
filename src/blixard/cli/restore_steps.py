"""The steps that remain before a restored store can replace its original."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec

from blixard.config.settings import Settings, StorageSettings
from blixard.config.units import format_duration
from blixard.core.services.guards import linked, pruning_delay
from blixard.core.services.guards.store_id import DATABASE, find_standalone_id
from blixard.core.storage.repositories.maintenance import blob_claim
from blixard.core.storage.sqlite.existing import read_table


def describe_steps(settings: Settings, data_dir: Path, *, is_paused: bool, lacks_key: bool) -> Iterator[str]:
    """Yield the steps that apply, in order. Each may have several lines."""
    facts = {str(row["name"]): str(row["value"]) for row in read_table(data_dir / DATABASE, "store_facts")}
    has_bucket = blob_claim.FACT in facts or bool(settings.storage.blob_url)
    has_links = any((data_dir / name / linked.MARKER).exists() for name in ("blobs", "logs"))
    directory = shlex.quote(str(data_dir))
    command = f"blixard --data-dir {directory}"
    if settings.server.url:  # The commands would otherwise act on that server.
        command = f"BLIXARD_SERVER= {command}"

    if not is_paused:
        pause = f"{command} restore --paused {directory}"
        yield f"to review first, or if the original still runs, pause it, which prints new steps:\n{pause}"
    if lacks_key:
        yield f"copy the original's secret.key into {directory}, or set secrets.key_file"
    known_settings = list(_describe_retention(facts))
    if has_bucket:
        known_settings.append("storage.blob_url and its credentials; a copy beside its original needs another URL")
    yield "\n".join(("apply the original's settings, which are not restored", *known_settings))
    if store_id := find_standalone_id(data_dir):
        yield f"wherever storage.id is set for this store, change it to {store_id}, or to a new cluster's ID"
    yield f"start the server:\n{command} serve\nor, for a cluster: {command} cluster init --from {directory}"
    if is_paused:
        yield f"review the jobs, schedules, webhooks and tokens; unless this is a drill, run:\n{command} store resume"
    if has_bucket or has_links:
        yield f"once no other store needs the same blobs, let this one delete unused ones:\n{command} store takeover"


def _describe_retention(facts: Mapping[str, str]) -> Iterator[str]:
    """Yield the recorded retention periods that differ from the defaults."""
    if pruning_delay.FACT not in facts:
        return
    record = msgspec.json.decode(facts[pruning_delay.FACT], type=pruning_delay.PruningRecord)
    for name, seconds in record.longest_periods.items():
        if name in StorageSettings.fields and seconds != StorageSettings.fields[name].make():
            yield f'storage.{name} = "{format_duration(seconds)}"'
