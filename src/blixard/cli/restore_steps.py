"""The steps that remain before a restored store can replace its original."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

from blixard.config.settings import Settings
from blixard.core.services.guards import linked
from blixard.core.services.guards.store_id import DATABASE, find_standalone_id
from blixard.core.storage.recovery.restart import Repeats, TokenRef
from blixard.core.storage.repositories.maintenance import blob_claim
from blixard.core.storage.sqlite.existing import read_table
from blixard.domain.identifiers.ids import DEFAULT_NAMESPACE
from blixard.domain.text.quantities import plural

MAX_TOKENS = 50


def describe_steps(settings: Settings, data_dir: Path, repeats: Repeats, *, lacks_key: bool) -> Iterator[str]:
    """Yield the steps that apply, in order. Each may have several lines."""
    facts = {row["name"] for row in read_table(data_dir / DATABASE, "store_facts")}
    has_bucket = blob_claim.FACT in facts or bool(settings.storage.blob_url)
    has_links = any((data_dir / name / linked.MARKER).exists() for name in ("blobs", "logs"))
    directory = shlex.quote(str(data_dir))
    command = f"blixard --data-dir {directory}"
    if settings.server.url:  # The commands would otherwise act on that server.
        command = f"BLIXARD_SERVER= {command}"

    if lacks_key:
        yield f"copy the original's secret.key into {directory}, or set secrets.key_file"
    bucket = "\nstorage.blob_url and its credentials; a copy beside its original needs another URL"
    yield f"apply the original's settings, of which only retention is restored{bucket if has_bucket else ''}"
    if store_id := find_standalone_id(data_dir):
        yield f"wherever storage.id is set for this store, change it to {store_id}, or to a new cluster's ID"
    if repeats.tokens:  # Before the server starts, since even a paused store accepts them.
        yield "\n".join(_describe_tokens(repeats.tokens, command))
    yield f"start the server:\n{command} serve\nor, for a cluster: {command} cluster init --from {directory}"
    if repeats.paused:
        yield f"the store is paused; review its work, and unless this is a drill, run:\n{command} store resume"
    if repeats.pinned_sandboxes:
        pinned = plural(repeats.pinned_sandboxes, "sandbox", "sandboxes")
        release = f"{command} store resume --release-sandboxes"
        yield f"start the workers that may have newer files of {pinned}; if those workers are lost, run:\n{release}"
    if has_bucket or has_links:
        yield f"once no other store needs the same blobs, let this one delete unused ones:\n{command} store takeover"


def _describe_tokens(tokens: Sequence[TokenRef], command: str) -> Iterator[str]:
    yield "these tokens are valid again; revoke those that you have revoked since:"
    for token in tokens[:MAX_TOKENS]:
        namespace = "" if token.namespace == DEFAULT_NAMESPACE else f" --namespace {shlex.quote(token.namespace)}"
        yield f"{command}{namespace} token revoke {token.id}  # {token.name!r}"
    if len(tokens) > MAX_TOKENS:
        yield f"and {len(tokens) - MAX_TOKENS:,} more, which `token list` shows in each namespace"
