"""Gives the inputs of a new sandbox their modes and empty directories, which its request does not carry."""

from __future__ import annotations

import asyncio
import posixpath
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from blixard.client.sandbox_trees import arrange_files
from blixard.domain.grants import InputFile
from blixard.domain.job_io.manifest import parse_manifest
from blixard.protocol.boxes import ArrangeFilesRequest
from blixard.sdk.copying.local_tree import LocalTree, split_entries

if TYPE_CHECKING:
    from blixard.client.async_client import AsyncClient

NEW_FILE_MODE, EXECUTABLE_MODE = 0o644, 0o755


async def complete_inputs(
    client: AsyncClient, sandbox: str, inputs: Sequence[InputFile], sources: Mapping[str, Path | bytes]
) -> None:
    """``sources`` has the inputs that are on this host. Those of a job have only their manifests' executable bits."""
    tree = LocalTree()
    directories: list[str] = []
    for item in inputs:
        source = sources.get(item.path.removesuffix("/"))
        if not item.is_directory:
            if isinstance(source, Path):
                await asyncio.to_thread(tree.add_file, source, item.path)
            continue
        manifest = parse_manifest(await client.get_blob(item.digest))
        names = [file.path for file in manifest.files]
        filled = {posixpath.dirname(name) for name in (*names, *manifest.directories)}
        directories += [item.path + name for name in ("", *manifest.directories) if name not in filled]
        tree.modes |= {item.path + file.path: EXECUTABLE_MODE for file in manifest.files if file.executable}
        if isinstance(source, Path):
            await asyncio.to_thread(_add_files, tree, source, item.path, names)
    for part in split_entries(dict.fromkeys(directories, EXECUTABLE_MODE)):
        await arrange_files(client.sandboxes, sandbox, ArrangeFilesRequest(directories=part))
    for request in tree.list_mode_changes(path for path, mode in tree.modes.items() if mode != NEW_FILE_MODE):
        await arrange_files(client.sandboxes, sandbox, request)


def _add_files(tree: LocalTree, source: Path, target: str, names: Sequence[str]) -> None:
    for name in names:
        tree.add_file(source / name, target + name)
