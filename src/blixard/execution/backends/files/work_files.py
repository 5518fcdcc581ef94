"""Collect the new files in a job's working directory, which become artifacts under ``work/``.

They travel to the worker inside the output directory, in ``WORK_FILES``. No problem with them fails a job: the
functions return the names of the first files that are not kept.
"""

from __future__ import annotations

import collections
import contextlib
import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping

import msgspec

from blixard.domain.artifact import OUTPUT, WORK_PREFIX, check_artifact_name
from blixard.domain.rules.limits import MAX_ARTIFACT_DEPTH, MAX_NAME_LENGTH, MAX_STRAY_FILES
from blixard.errors import InvalidRequest
from blixard.execution.backends.files.output_files import (
    OPEN_DIRECTORY,
    WORK_FILES,
    copy_file,
    copy_output,
    find_files,
    move_output,
)
from blixard.execution.backends.files.output_limits import (
    ARTIFACT_LIMITS,
    OutputFile,
    OutputLimitExceeded,
    OutputLimits,
    read_sandbox_limits,
)

_TEMPORARY = re.compile(r"^\.|^tmp(?:\w{8}$|\.|$)|^__pycache__$|~$|\.(?:tmp|temp|pyc|pid)$")
"""After ``tmp``, Python's ``tempfile`` adds eight characters, and mktemp a dot. A suffix suggests a result."""
FileStates = Mapping[str, tuple[int, ...] | None]
"""The inode, size and mtime of files, by their paths relative to the working directory."""


class WorkRules(msgspec.Struct, frozen=True, kw_only=True):
    """Which files of a working directory are new, and whether they are kept or only named."""

    keeps: bool
    staged: FileStates = {}
    """The job's inputs. They are new only if the job has changed them."""
    imported: FileStates = {}
    """The files that a reusable executor's imports wrote. Later jobs need them, so new ones are only named."""
    is_sandboxed: bool = False
    """Whether the directory is on a sandbox's own file system, so that any other device is a mount."""


def is_temporary(name: str) -> bool:
    return _TEMPORARY.search(name) is not None


def snapshot_files(path: str) -> FileStates:
    """Return the state of the files in a working directory, before its job starts. Raises ``OSError``."""
    with _open(path) as directory:
        return {name: _get_state(status) for name, status in _walk(directory, None)}


def extract_files(working_directory: int | str, target: str, rules: WorkRules | None) -> tuple[bool, tuple[str, ...]]:
    """Move or copy all of a job's files to ``target``. Return whether there are any, and the names of those left out.

    ``working_directory`` is a path, or a file descriptor from a sandbox. Without ``rules``, only the output
    directory is taken. Raises ``OSError``, but only for that directory.
    """
    if isinstance(working_directory, str):
        lost = () if rules is None else stash_work_files(working_directory, rules)
        return move_output(working_directory, target), lost
    copy_output(working_directory, target)
    rules = rules and msgspec.structs.replace(rules, is_sandboxed=True)
    lost = () if rules is None else copy_work_files(working_directory, target, rules)
    return os.path.isdir(target), lost


def stash_work_files(path: str, rules: WorkRules) -> tuple[str, ...]:
    """Move the new files of a working directory into its output directory."""
    stash = _Stash(os.path.join(path, OUTPUT))

    def move(file: OutputFile) -> None:
        source = os.path.join(path, file.name)
        os.chmod(os.path.dirname(source), stat.S_IRWXU)
        os.rename(source, stash.prepare(file))

    with contextlib.suppress(OSError), _open(path) as directory:  # The job may have replaced it with a link.
        return _keep_files(directory, rules, move)
    return ()


def copy_work_files(directory: int, target: str, rules: WorkRules) -> tuple[str, ...]:
    """Copy the new files of an open working directory into ``target``, the copy of its output directory."""
    stash = _Stash(target)

    def copy(file: OutputFile) -> None:
        path = stash.prepare(file)
        try:
            copy_file(directory, file, path)
        except OSError:
            os.unlink(path)
            raise

    return _keep_files(directory, rules, copy)


def select_work_files(
    files: Iterable[OutputFile], limits: OutputLimits, output: Iterable[OutputFile], keep: Callable[[OutputFile], None]
) -> tuple[str, ...]:
    """Call ``keep`` for each file whose name and size fit beside ``output``. It may raise ``OSError``."""
    sizes = {file.name: file.size for file in output}
    directories = {parent for name in sizes if name.startswith(WORK_PREFIX) for parent in _list_parents(name)}
    count, total = len(sizes), sum(sizes.values())
    lost = []
    for file in files:
        name = WORK_PREFIX + file.name
        try:
            check_artifact_name(name)
            limits.check(file, count + 1, total)
            is_taken = name in directories or any(path in sizes for path in (name, *_list_parents(name)))
            if not is_taken and name.count("/") <= MAX_ARTIFACT_DEPTH:
                keep(file)
                count, total = count + 1, total + file.size
                continue
        except (InvalidRequest, OutputLimitExceeded, OSError):
            pass
        if file.size:
            lost.append(file)
        if len(lost) >= MAX_STRAY_FILES and count >= limits.files:
            break
    return name_lost_files(lost)


def name_lost_files(files: list[OutputFile]) -> tuple[str, ...]:
    names = (os.fsencode(file.name).decode("utf-8", "replace") for file in files[:MAX_STRAY_FILES])
    return tuple(name[:MAX_NAME_LENGTH] for name in names)


def list_work_files(path: str) -> list[OutputFile]:
    """Return the files in a ``WORK_FILES`` directory."""
    with contextlib.suppress(OSError), _open(path) as directory:
        return [OutputFile(name, status.st_size) for name, status in _walk(directory, None)]
    return []


class _Stash:
    """The directory ``WORK_FILES`` in an output directory. It is created here, so it holds none of a job's links."""

    def __init__(self, output: str) -> None:
        self._output = output
        self._exists = False

    def prepare(self, file: OutputFile) -> str:
        """Create the parents of a file's new path, and return that path. Raises ``OSError``."""
        top = os.path.join(self._output, WORK_FILES)
        if not self._exists:
            with contextlib.suppress(FileExistsError):
                os.mkdir(self._output, 0o700)
            with _open(self._output) as output:
                os.mkdir(WORK_FILES, 0o700, dir_fd=output)
            self._exists = True
        path = os.path.join(top, file.name)
        os.makedirs(os.path.dirname(path), 0o700, exist_ok=True)
        return path


def _keep_files(directory: int, rules: WorkRules, keep: Callable[[OutputFile], None]) -> tuple[str, ...]:
    if os.listdir(directory) == [OUTPUT]:
        return ()
    device = os.fstat(directory).st_dev if rules.is_sandboxed else None
    files = [
        OutputFile(name, status.st_size)
        for name, status in _walk(directory, device)
        if _get_state(status) not in (rules.staged.get(name), rules.imported.get(name))
    ]
    if not files:
        return ()

    def keep_unless_imported(file: OutputFile) -> None:
        if file.name in rules.imported:
            raise FileExistsError(file.name)
        keep(file)

    limits = read_sandbox_limits(directory) if rules.is_sandboxed else ARTIFACT_LIMITS
    output = _list_output(directory, limits) if rules.keeps else None
    if output is None:
        return name_lost_files([file for file in files if file.size])
    return select_work_files(files, limits, output, keep_unless_imported)


def _list_output(directory: int, limits: OutputLimits) -> list[OutputFile] | None:
    """Return the files of the output directory, or None if they already exceed a limit."""
    try:
        with _open(OUTPUT, directory) as output:
            return list(find_files(output, limits))
    except OutputLimitExceeded:
        return None
    except OSError:  # The job deleted or replaced the directory.
        return []


def _walk(top: int, device: int | None) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the regular files that are neither temporary, in the output directory, nor on another ``device``.

    Upper levels come first, so that a tree of installed packages cannot displace a result. A directory that is too
    deep to be kept represents its files.
    """
    pending = collections.deque([""])
    while pending:
        prefix = pending.popleft()
        found = []
        with contextlib.suppress(OSError), _open_below(top, prefix) as directory:
            names = (name for name in os.listdir(directory) if prefix + name != OUTPUT and not is_temporary(name))
            found = [(prefix + name, os.lstat(name, dir_fd=directory)) for name in sorted(names)]
        for name, status in found:
            if device not in {None, status.st_dev}:
                continue
            is_directory = stat.S_ISDIR(status.st_mode)
            if is_directory and name.count("/") <= MAX_ARTIFACT_DEPTH:
                pending.append(f"{name}/")
            elif is_directory or _is_job_file(status):
                yield name, status


def _is_job_file(status: os.stat_result) -> bool:
    """An empty, read-only file is the mount point that an input or a grant has left behind."""
    return stat.S_ISREG(status.st_mode) and bool(status.st_size or status.st_mode & stat.S_IWUSR)


@contextlib.contextmanager
def _open_below(top: int, prefix: str) -> Iterator[int]:
    with contextlib.ExitStack() as stack:
        directory = top
        for name in prefix.split("/")[:-1]:
            directory = stack.enter_context(_open(name, directory))
        yield directory


@contextlib.contextmanager
def _open(name: str, parent: int | None = None) -> Iterator[int]:
    directory = os.open(name, OPEN_DIRECTORY, dir_fd=parent)
    try:
        yield directory
    finally:
        os.close(directory)


def _get_state(status: os.stat_result) -> tuple[int, ...]:
    return status.st_ino, status.st_size, status.st_mtime_ns


def _list_parents(name: str) -> list[str]:
    return [name[:index] for index, character in enumerate(name) if character == "/"]
