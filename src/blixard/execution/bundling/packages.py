"""Adds the packages of local projects to a bundle."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

import msgspec

from blixard.domain.payload import ELSEWHERE
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.execution.bundling.archive import (
    Bundle,
    ProjectFiles,
    archive_digest,
    check_sizes,
    is_data,
    pack,
    read_files,
)
from blixard.execution.bundling.imports import Found


class PackageSearch(msgspec.Struct, kw_only=True):
    """Collects what a ``PackageLister`` finds besides the files to upload."""

    strict: bool
    """Whether to raise ``UncheckedFilesError`` for any file that Git cannot check against a .gitignore."""
    watched: set[Path]
    """The paths that affect the list."""
    hidden: set[Path] = set()
    ignored: set[Path] = set()
    withheld: list[Found] = []
    """The private files that release 0.5 uploaded."""
    withheld_from_image: set[Path] = set()
    former_lock: str | None = None


PackageLister = Callable[[Collection[Found], PackageSearch], Iterable[Found]]
"""Lists the files of local packages for a job with these modules."""


def extend_bundle(
    bundle: Bundle, listed: Mapping[str, Path], withheld: Mapping[str, Path], search: PackageSearch
) -> Bundle:
    """Add the ``listed`` files by their paths in the bundle, unless it cannot hold them. Raises ``OSError``."""
    if not (listed or withheld or search.hidden or search.ignored or search.withheld_from_image):
        return bundle
    known = set(bundle.files)
    added = {name: path for name, path in listed.items() if name not in known}
    try:
        archive = _add_files(bundle.archive, added)
    except (InvalidRequest, LimitExceeded) as error:
        return with_problem(bundle, search, error.message.replace(f"{ELSEWHERE}/", ""))
    former_digest = None
    if withheld:
        with contextlib.suppress(InvalidRequest, LimitExceeded, OSError):  # That release then added no packages.
            former_digest = archive_digest(_add_files(archive, withheld))
    private = {*withheld.values(), *search.withheld_from_image} - set(listed.values())
    project = ProjectFiles(
        imported_digest=bundle.digest,
        names=frozenset(added),
        top_names=frozenset(name.partition("/")[0] for name in listed),
        former_digest=former_digest,
        former_lock=search.former_lock,
        links=tuple(sorted(filter(Path.is_symlink, private))),
        data=tuple(sorted(set(filter(is_data, added.values())))),
        hidden=tuple(sorted(search.hidden)),
        ignored=tuple(sorted(search.ignored - set(listed.values()))),
    )
    files = tuple(sorted({*known, *added}))
    return msgspec.structs.replace(
        bundle, archive=archive, digest=archive_digest(archive), files=files, project=project
    )


def _add_files(archive: bytes, files: Mapping[str, Path]) -> bytes:
    check_sizes({name: path.stat().st_size for name, path in files.items()})
    return pack(read_files(archive) | {name: path.read_bytes() for name, path in files.items()})


def with_problem(bundle: Bundle, search: PackageSearch, problem: str, hint: str | None = None) -> Bundle:
    project = ProjectFiles(imported_digest=bundle.digest, former_lock=search.former_lock, problem=problem, hint=hint)
    return msgspec.structs.replace(bundle, project=project)
