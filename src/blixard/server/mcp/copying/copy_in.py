"""Copies a host file or directory into a sandbox, with its modes, internal links and empty directories."""

from __future__ import annotations

import contextlib
import os
import posixpath
import shlex
import stat
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

from blixard.domain.artifact import has_surrogates
from blixard.domain.text.quantities import plural
from blixard.errors import InvalidRequest
from blixard.platforms import to_posix
from blixard.sdk.async_sandbox import next_batch
from blixard.server.mcp.copying.exclusion import is_excluded
from blixard.server.mcp.copying.record import DIRECTORY, CopyRecord, Version
from blixard.server.mcp.copying.record_store import RecordStore
from blixard.server.mcp.sandbox_files import SandboxFiles, check_entry_count, quote_path
from blixard.server.mcp.text import describe_groups

PATHS_PER_SCRIPT = 200
"""Even with the longest paths, a command then stays within the kernel's limit on arguments."""


def copy_in(files: SandboxFiles, records: RecordStore, source: Path, target: str, exclude: Sequence[str] = ()) -> str:
    """Copy the resolved path ``source`` to ``target``, and return a report."""
    upload = _Upload(files)
    if source.is_dir():
        upload.add_tree(source, target, exclude)
    elif not source.is_file():
        raise InvalidRequest(f"no such file or directory: {source}")
    elif is_excluded(source.name, exclude):
        raise InvalidRequest(f"{source.name} is excluded, so there is nothing to copy")
    else:
        if target.endswith("/") or not files.run_script(f"test -d {quote_path(target)}"):
            target = posixpath.join(target, source.name)
        upload.add_file(source, target)
    warnings: list[str] = []
    with records.edit(files, warnings) as record:
        check_entry_count(record.count_with([*upload.directories.values(), *upload.files.values()]))
        for path, host in upload.directories.items():
            record.remember(host, path, found=DIRECTORY, left=DIRECTORY, copy=DIRECTORY)
        # If this process is killed midway, the directories' entries still protect the files in them.
        with contextlib.suppress(OSError):  # `edit` saves again, and warns.
            records.save(files.id, record)
        problem = upload.send(record, target)
    count = f" ({plural(len(upload.files), 'file')})" if upload.directories else ""
    if problem:
        warnings.append(f"Some modes, links or empty directories are missing: {problem}")
    return "\n".join([f"Copied {source} to {target}{count}.", *describe_groups(upload.skipped), *warnings])


class _Upload:
    """The entries of one copy, by their paths in the sandbox."""

    def __init__(self, sandbox: SandboxFiles) -> None:
        self.files: dict[str, Path] = {}
        self.directories: dict[str, Path] = {}
        self.skipped: dict[str, list[str]] = defaultdict(list)
        self._sandbox = sandbox
        self._links: dict[str, str] = {}
        self._modes: dict[str, int] = {}

    def add_file(self, host: Path, path: str) -> None:
        self.files[path] = host
        self._modes[path] = host.stat().st_mode & 0o777 | stat.S_IRUSR

    def add_tree(self, source: Path, target: str, exclude: Sequence[str]) -> None:
        self.directories[target] = source
        pending = [source]
        while pending:
            self._sandbox.check_cancelled()
            check_entry_count(len(self._modes) + len(self._links))
            for host in sorted(pending.pop().iterdir()):
                name = host.relative_to(source).as_posix()
                path = posixpath.join(target, name)
                if is_excluded(name, exclude):
                    self.skipped["Excluded"].append(name)
                elif has_surrogates(name):
                    self.skipped["Skipped, because the name is not UTF-8"].append(name)
                elif host.is_symlink():
                    if link := _read_internal_link(host, source):
                        self._links[path] = link
                    else:
                        self.skipped["Skipped links that leave the directory"].append(name)
                elif host.is_file():
                    self.add_file(host, path)
                elif host.is_dir() and os.access(host, os.R_OK | os.X_OK):
                    self.directories[path] = host
                    self._modes[path] = host.stat().st_mode & 0o777 | stat.S_IRWXU  # Later copies write into it.
                    pending.append(host)
                else:
                    self.skipped["Skipped special files and unreadable directories"].append(name)

    def send(self, record: CopyRecord, target: str) -> str:
        """Write and record the entries. Return the first error of a shell command, or an empty string."""
        # A link from an earlier copy would redirect the write to another file.
        below = [path for path in self._modes if path != target]
        problems = self._run_for_all('for path do [ ! -L "$path" ] || rm "$path"; done', below)
        problems += self._run_for_all('mkdir -p "$@"', list(self.directories))
        contents = ((path, host.read_bytes()) for path, host in self.files.items())
        while batch := next_batch(contents):
            self._sandbox.write_batch(batch)
            failures = self._set_modes(list(batch))
            problems += failures
            for path, data in batch.items():
                version = Version.from_data(data, is_executable=bool(self._modes[path] & stat.S_IXUSR))
                copy = Version(version.content) if failures else version
                record.remember(self.files[path], path, found=version, left=version, copy=copy)
        problems += self._set_modes([path for path in below if path in self.directories])
        for paths in _split(list(self._links)):
            pairs = [(shlex.quote(self._links[path]), quote_path(path)) for path in paths]
            lines = [f"rm -f {path} && ln -s -- {link} {path} || status=1" for link, path in pairs]
            problems.append(self._sandbox.run_script("\n".join(["status=0", *lines, "exit $status"])))
        return next(filter(None, problems), "")

    def _set_modes(self, paths: Sequence[str]) -> list[str]:
        problems = []
        for mode in {self._modes[path] for path in paths}:
            chosen = [path for path in paths if self._modes[path] == mode]
            problems += self._run_for_all(f'chmod {mode:o} "$@"', chosen)
        return problems

    def _run_for_all(self, command: str, paths: Sequence[str]) -> list[str]:
        """Run a shell command with the paths as its positional parameters, and return its errors."""
        scripts = (f"set -- {' '.join(map(quote_path, part))}\n{command}" for part in _split(paths))
        return [problem for script in scripts if (problem := self._sandbox.run_script(script))]


def _split(paths: Sequence[str]) -> Iterator[Sequence[str]]:
    return (paths[start : start + PATHS_PER_SCRIPT] for start in range(0, len(paths), PATHS_PER_SCRIPT))


def _read_internal_link(link: Path, root: Path) -> str | None:
    """Return a text for the link that also works in a copy of ``root``, or None if it leads elsewhere."""
    destination = Path(os.path.realpath(link))
    if not destination.is_relative_to(root):
        return None
    text = os.readlink(link)  # noqa: PTH115 - Path would normalize the text, which Git sees as a change
    within = Path(os.path.normpath(link.parent.relative_to(root) / text))
    if within.is_absolute() or ".." in within.parts:
        text = os.path.relpath(destination, link.parent)
    return None if has_surrogates(text) else to_posix(text)
