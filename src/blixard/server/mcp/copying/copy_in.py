"""Copies a host file or directory into a sandbox, with its modes, internal links and empty directories."""

from __future__ import annotations

import contextlib
import posixpath
import stat
from collections.abc import Sequence
from pathlib import Path

from blixard.domain.text.quantities import plural
from blixard.errors import Forbidden, InvalidRequest
from blixard.sdk.async_sandbox import next_batch
from blixard.sdk.copying.local_tree import LocalTree
from blixard.server.mcp.copying.exclusion import is_excluded
from blixard.server.mcp.copying.host_files import read_link_version
from blixard.server.mcp.copying.private_files import NO_PRIVATE_FILES, PrivateFiles
from blixard.server.mcp.copying.record import DIRECTORY, CopyRecord, Version
from blixard.server.mcp.copying.record_store import RecordStore
from blixard.server.mcp.sandbox_files import SandboxFiles, check_entry_count
from blixard.server.mcp.text import describe_groups


def copy_in(
    files: SandboxFiles,
    records: RecordStore,
    source: Path,
    target: str,
    exclude: Sequence[str] = (),
    private: PrivateFiles = NO_PRIVATE_FILES,
) -> str:
    """Copy the resolved path ``source`` to ``target``, and return a report."""
    if source in private:
        raise Forbidden(f"{source} is part of Blixard's own data or credentials, which are not shared with you")
    tree = LocalTree()

    def is_wanted(name: str) -> bool:
        files.check_cancelled()
        check_entry_count(len(tree.files) + len(tree.directories) + len(tree.links))
        if source / name in private:
            tree.skipped["Skipped Blixard's own data and credentials"].append(name)
            return False
        if excluded := is_excluded(name, exclude):
            tree.skipped["Excluded"].append(name)
        return not excluded

    if source.is_dir():
        tree.add_directory(source, target, is_wanted, may_follow=lambda _: False)
    elif not source.is_file():
        raise InvalidRequest(f"no such file or directory: {source}")
    elif is_excluded(source.name, exclude):
        raise InvalidRequest(f"{source.name} is excluded, so there is nothing to copy")
    else:
        if target.endswith("/") or _is_directory(files, target):
            target = posixpath.join(target, source.name)
        tree.add_file(source, target)
    warnings: list[str] = []
    with records.edit(files, warnings) as record:
        links = [host for host, _ in tree.links.values()]
        check_entry_count(record.count_with([*tree.directories.values(), *tree.files.values(), *links]))
        for path, host in tree.directories.items():
            record.remember(host, path, found=DIRECTORY, left=DIRECTORY, copy=DIRECTORY)
        # If this process is killed midway, the directories' entries still protect the files in them.
        with contextlib.suppress(OSError):  # `edit` saves again, and warns.
            records.save(files.id, record)
        _send(files, tree, record)
    count = f" ({plural(len(tree.files), 'file')})" if tree.directories else ""
    return "\n".join([f"Copied {source} to {target}{count}.", *describe_groups(tree.skipped), *warnings])


def _is_directory(files: SandboxFiles, path: str) -> bool:
    """Return whether a path is a directory, or a link to one."""
    try:
        next(files.read_directory(path), None)
    except InvalidRequest:
        return False
    return True


def _send(files: SandboxFiles, tree: LocalTree, record: CopyRecord) -> None:
    """Write the entries, and record each once it is complete."""
    for request in tree.list_preparations():
        files.arrange(request)
    contents = ((path, host.read_bytes()) for path, host in tree.files.items())
    while batch := next_batch(contents):
        files.write_batch(batch)
        for request in tree.list_mode_changes(batch):
            files.arrange(request)
        for path, data in batch.items():
            mode = tree.modes.get(path)
            version = Version.from_data(data, is_executable=bool((mode or 0) & stat.S_IXUSR))
            record.remember(tree.files[path], path, found=version, left=version, copy=version, mode=mode)
    for request in tree.list_completions():
        files.arrange(request)
    for path, host in list(tree.directories.items())[1:]:
        record.remember(host, path, found=DIRECTORY, left=DIRECTORY, copy=DIRECTORY, mode=tree.modes[path])
    for path, (host, text) in tree.links.items():
        version = read_link_version(host)
        record.remember(host, path, found=version, left=version, copy=Version.from_link(text))
