"""Moves files between an agent's sandbox and its jobs."""

from __future__ import annotations

import posixpath
import stat
from collections.abc import Sequence

import msgspec

from blixard.client.blocking import Client
from blixard.client.sandbox_trees import quote_path
from blixard.domain.artifact import WORK_PREFIX, Artifact, check_artifact_name
from blixard.domain.grants import InputFile
from blixard.domain.job_io.manifest import Manifest, ManifestFile
from blixard.domain.rules.limits import MAX_DIRECTORY_FILES, MIB
from blixard.domain.text.quantities import format_size
from blixard.errors import Conflict, InvalidRequest, LimitExceeded
from blixard.sdk.async_sandbox import next_batch
from blixard.server.mcp.sandbox_files import SandboxFiles
from blixard.server.mcp.text import describe_groups

MAX_DELIVERED_BYTES = 100 * MIB
"""Total size of the artifacts of one job that are copied into a sandbox."""


def upload_input(client: Client, files: SandboxFiles, path: str, skipped: list[str]) -> InputFile:
    """Upload a sandbox's file or directory. A directory's hidden entries and links are only added to ``skipped``."""
    try:
        return InputFile(path=path, digest=client.put_blob(files.read(path)))
    except InvalidRequest:
        if not files.is_directory(path):
            raise

    def is_visible(name: str) -> bool:
        is_hidden = posixpath.basename(name).startswith(".")
        if is_hidden:
            skipped.append(posixpath.join(path, name))
        return not is_hidden

    listed = []
    directories = []
    for name, entry, data in files.walk(path, is_visible):
        if entry.kind == "file":
            listed.append(ManifestFile(name, client.put_blob(data), bool((entry.mode or 0) & stat.S_IXUSR)))
        elif entry.kind == "directory":
            directories.append(name)
        else:
            skipped.append(posixpath.join(path, name))
        if max(len(listed), len(directories)) > MAX_DIRECTORY_FILES:
            raise LimitExceeded(f"{path} has more than {MAX_DIRECTORY_FILES} files", hint="pass them as an archive")
    manifest = msgspec.json.encode(Manifest(tuple(listed), tuple(directories)))
    return InputFile(path=f"{posixpath.normpath(path)}/", digest=client.put_blob(manifest))


def deliver_artifacts(client: Client, files: SandboxFiles, artifacts: Sequence[Artifact], directory: str) -> list[str]:
    """Copy the smallest artifacts that fit the limit into a new directory, and return the lines of a report.

    Those of the output directory come first. If the directory exists, an earlier call has filled it, and the agent may
    have changed the files since.
    """
    digests = {}
    omitted = []
    total = 0
    for artifact in sorted(artifacts, key=lambda artifact: (artifact.name.startswith(WORK_PREFIX), artifact.size)):
        check_artifact_name(artifact.name)
        if total + artifact.size <= MAX_DELIVERED_BYTES:
            total += artifact.size
            digests[artifact.name] = artifact.digest
        else:
            omitted.append(artifact.name)
    if digests and files.run_script(f"test -e {quote_path(directory)}"):
        partial = f".{directory}.part"
        contents = ((f"{partial}/{name}", client.get_blob(digest)) for name, digest in digests.items())
        try:
            while batch := next_batch(contents):
                files.write_batch(batch)
            if problem := files.run_script(f"mv {quote_path(partial)} {quote_path(directory)}"):
                raise Conflict(problem)
        finally:
            files.remove(partial)
    over = f"Over the limit of {format_size(MAX_DELIVERED_BYTES)}, so the user must run `blixard artifacts` for"
    return describe_groups({f"The job's files are in {directory}/ in the sandbox": list(digests), over: omitted})
