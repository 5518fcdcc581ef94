"""Bundle archives: reproducible, uncompressed tar files that depend only on file names and contents."""

from __future__ import annotations

import contextlib
import hashlib
import io
import os
import posixpath
import secrets
import shutil
import tarfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec

from blixard.domain.rules.limits import MAX_BUNDLE_BYTES, MIB
from blixard.errors import InvalidRequest, LimitExceeded

MAX_BUNDLE_FILES = 4_096
MAX_ARCHIVE_BYTES = MAX_BUNDLE_BYTES + MAX_BUNDLE_FILES * 2_048 + MIB
"""The content limit plus tar headers and padding, so that any archive created by ``pack`` is accepted."""
MAX_LISTED_FILES = 5


class UncheckedFilesError(Exception):
    """A project has ignore rules that Git cannot apply, so its files may include private ones."""


class ProjectFiles(msgspec.Struct, frozen=True, kw_only=True):
    """What the packages of local projects add to the files that a job imports or includes."""

    imported_digest: str
    """The digest of the bundle without these files, as releases before 0.5 created it."""
    names: frozenset[str] = frozenset()
    """Their paths in the bundle."""
    top_names: frozenset[str] = frozenset()
    """The entries in the bundle's root that hold the packages."""
    former_digest: str | None = None
    """The digest of the bundle with the private files that release 0.5 added, if there are any."""
    former_lock: str | None = None
    """The same for the lock of the job's image."""
    links: tuple[Path, ...] = ()
    """The links that were left out because their targets are private."""
    data: tuple[Path, ...] = ()
    """The local paths of those that are not Python code."""
    hidden: tuple[Path, ...] = ()
    """The local paths that were left out only because they are hidden."""
    ignored: tuple[Path, ...] = ()
    """The local paths inside packages that were left out because Git ignores them."""
    problem: str | None = None
    """Why the packages could not be added."""
    hint: str | None = None
    """How to solve the problem, unless that is by excluding files."""


class Bundle(msgspec.Struct, frozen=True, kw_only=True):
    """Code to be sent to workers.

    ``digest`` is the SHA-256 of ``archive``. ``files`` are sorted and relative to ``root``. ``searching`` are the
    modules that list files under ``root``.
    """

    archive: bytes
    digest: str
    root: Path
    files: tuple[str, ...]
    searching: tuple[Path, ...] = ()
    project: ProjectFiles | None = None

    @property
    def imported_files(self) -> list[str]:
        """The files that the job imports or includes, without the rest of its projects' packages."""
        return [name for name in self.files if self.project is None or name not in self.project.names]

    def matches(self, digest: str | None) -> bool:
        """Return whether a stored bundle has the same code, with or without the rest of the projects' packages."""
        former = () if self.project is None else (self.project.imported_digest, self.project.former_digest)
        return digest is not None and digest in (self.digest, *former)


def is_data(path: Path) -> bool:
    """Return whether a file in a package is neither Python source nor type information."""
    return path.suffix not in {".py", ".pyi"} and path.name != "py.typed"


def pack(contents: Mapping[str, bytes]) -> bytes:
    """Create an archive from a mapping of paths to contents. The result does not depend on the mapping's order.

    Raises ``InvalidRequest`` if a path is not relative and normalized, and ``LimitExceeded`` if the files exceed
    ``MAX_BUNDLE_BYTES`` or ``MAX_BUNDLE_FILES``.
    """
    check_sizes({path: len(content) for path, content in contents.items()})
    for path in contents:
        _check_path(path)
    _check_tree(contents)
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=tarfile.PAX_FORMAT) as tar:
        for path in sorted(contents):
            member = tarfile.TarInfo(path)
            member.size = len(contents[path])
            member.mode = 0o444
            tar.addfile(member, io.BytesIO(contents[path]))
    return out.getvalue()


def archive_digest(archive: bytes) -> str:
    return hashlib.sha256(archive).hexdigest()


def check_sizes(sizes: Mapping[str, int]) -> None:
    """Raise ``LimitExceeded`` if the files are too many or too large for a bundle."""
    if len(sizes) > MAX_BUNDLE_FILES:
        raise LimitExceeded(
            f"the code bundle would have {len(sizes)} files; the limit is {MAX_BUNDLE_FILES} (MAX_BUNDLE_FILES)",
            field="bundle",
            hint="install large packages in the worker's environment instead of keeping them next to the script",
        )
    total = sum(sizes.values())
    if total <= MAX_BUNDLE_BYTES:
        return
    largest = sorted(sizes, key=lambda path: (-sizes[path], path))[:MAX_LISTED_FILES]
    listed = ", ".join(f"{path} ({sizes[path] / MIB:.1f} MiB)" for path in largest)
    raise LimitExceeded(
        f"the code bundle would be {total / MIB:.1f} MiB; the limit is {MAX_BUNDLE_BYTES // MIB} MiB "
        f"(MAX_BUNDLE_BYTES). Largest: {listed}",
        field="bundle",
        hint="send data as inputs (--input) or grant the directory (--allow-read) instead of bundling it",
    )


def unpack(archive: bytes | Path, into: Path) -> None:
    """Atomically extract an archive into the new directory ``into``, as read-only files.

    Does nothing if ``into`` exists, so several processes can extract the same archive concurrently. The files are not
    synced to disk.

    Raises ``InvalidRequest`` for links, devices, absolute paths, ``..`` and duplicate paths, so nothing is written
    outside ``into``, and ``LimitExceeded`` for an oversized archive. A failure leaves no files behind.
    """
    if into.is_dir():
        return
    into.parent.mkdir(parents=True, exist_ok=True)
    partial = into.parent / f".{into.name}.{secrets.token_hex(8)}"
    partial.mkdir(mode=0o755)
    try:
        _extract(archive, partial)
        _rename(partial, into)
    finally:
        shutil.rmtree(partial, ignore_errors=True)


def _rename(partial: Path, into: Path) -> None:
    try:
        partial.rename(into)
    except OSError:
        # Another process may have extracted the same archive first.
        if not into.is_dir():
            raise


def _extract(archive: bytes | Path, into: Path) -> None:
    seen: dict[str, int] = {}
    try:
        for path, content in _iter_members(archive):
            if path in seen:
                raise InvalidRequest(f"the code bundle contains {path!r} twice", field="bundle")
            seen[path] = len(content)
            check_sizes(seen)
            _write(into, path, content)
    except (tarfile.TarError, EOFError, ValueError) as error:
        raise InvalidRequest(f"invalid code bundle: {error}", field="bundle") from error


def _write(into: Path, path: str, content: bytes) -> None:
    target = into / path
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with target.open("xb") as file:
            file.write(content)
    except (FileExistsError, NotADirectoryError) as error:
        raise InvalidRequest(
            f"the code bundle contains {path!r} as both a file and a directory", field="bundle"
        ) from error
    target.chmod(0o444)


def list_files(archive: bytes) -> list[str]:
    """Return the paths in an archive. Raises ``InvalidRequest`` if the archive is invalid."""
    try:
        return [path for path, _ in _iter_members(archive)]
    except (tarfile.TarError, EOFError, ValueError) as error:
        raise InvalidRequest(f"invalid code bundle: {error}", field="bundle") from error


def read_files(archive: bytes) -> dict[str, bytes]:
    """Return the contents of a valid archive by path."""
    return dict(_iter_members(archive))


def read_module(archive: bytes, module: str) -> bytes | None:
    """Return the source of a module in a valid archive, or None if it is not included."""
    path = module.replace(".", "/")
    return next((data for name, data in _iter_members(archive) if name in {f"{path}.py", f"{path}/__init__.py"}), None)


def _iter_members(archive: bytes | Path) -> Iterator[tuple[str, bytes]]:
    size = len(archive) if isinstance(archive, bytes) else archive.stat().st_size
    if size > MAX_ARCHIVE_BYTES:
        raise LimitExceeded(f"the code bundle is {size} bytes; the limit is {MAX_ARCHIVE_BYTES}", field="bundle")
    with (
        contextlib.closing(io.BytesIO(archive)) if isinstance(archive, bytes) else archive.open("rb") as source,
        tarfile.open(fileobj=source, mode="r:") as tar,
    ):
        for member in tar:
            yield _read_member(tar, member)


def _read_member(tar: tarfile.TarFile, member: tarfile.TarInfo) -> tuple[str, bytes]:
    _check_path(member.name)
    # A sparse member would let a small archive fill the disk.
    if member.type not in {tarfile.REGTYPE, tarfile.AREGTYPE} or member.issparse():
        raise InvalidRequest(f"{member.name!r} in the code bundle is not a regular file", field="bundle")
    if member.size > MAX_BUNDLE_BYTES:
        check_sizes({member.name: member.size})
    file = tar.extractfile(member)
    content = file.read() if file else b""
    if len(content) != member.size:
        raise InvalidRequest(f"the code bundle is truncated in {member.name!r}", field="bundle")
    return member.name, content


def _check_path(path: str) -> None:
    clean = posixpath.normpath(path)
    if not path or clean != path or path.startswith(("/", "../")) or path in {".", ".."} or "\0" in path:
        raise InvalidRequest(f"{path!r} is not a valid path in a code bundle", field="bundle")
    try:
        os.fsencode(path.encode("utf-8").decode("utf-8"))
    except UnicodeError as error:
        raise InvalidRequest(f"{path!r} is not valid Unicode", field="bundle") from error


def _check_tree(paths: Mapping[str, bytes]) -> None:
    for path in paths:
        parent = posixpath.dirname(path)
        while parent:
            if parent in paths:
                raise InvalidRequest(f"{parent!r} is both a file and a directory in the code bundle", field="bundle")
            parent = posixpath.dirname(parent)
