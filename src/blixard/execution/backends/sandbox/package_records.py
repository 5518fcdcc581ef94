"""Read what pip, uv and conda have installed in a prefix, apart from ordinary packages."""

from __future__ import annotations

import contextlib
import functools
import glob
import importlib.util
import os
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

import msgspec

CONDA_RECORDS = "conda-meta"
_OUTSIDE_SITE = re.compile(r'\n"?(\.\./[^\n]*?)"?,[^,\n]*,\d*\r?(?=\n|$)')
"""A line of a wheel's RECORD for a file outside site-packages."""


class _CondaRecord(msgspec.Struct):
    files: list[str] = []


class _Directory(msgspec.Struct):
    editable: bool = False


class _Origin(msgspec.Struct):
    url: str
    dir_info: _Directory | None = None


def find_record_directories(prefix: str) -> list[str]:
    """Return the directories that change when a package is installed in a prefix."""
    return [f"{prefix}/{CONDA_RECORDS}", *glob.glob(f"{glob.escape(prefix)}/lib*/python3*/*-packages")]


def read_change_times(paths: Iterable[str]) -> tuple[int, ...]:
    """Return each path's ctime, or 0 if it is missing."""
    times = []
    for path in paths:
        try:
            times.append(os.stat(path).st_ctime_ns)
        except OSError:
            times.append(0)
    return tuple(times)


def find_installed_files(prefix: str) -> frozenset[str]:
    """Return the files that packages have put in a prefix, relative to it. Those in site-packages may be left out."""
    directories = tuple(find_record_directories(prefix))
    return _read_records(prefix, directories, read_change_times(directories))


@functools.lru_cache(maxsize=8)
def _read_records(prefix: str, directories: tuple[str, ...], _version: tuple[int, ...]) -> frozenset[str]:
    conda, *sites = directories
    files: list[str] = []
    for record in Path(conda).glob("*.json"):
        with contextlib.suppress(OSError, msgspec.DecodeError):
            listed = msgspec.json.decode(record.read_bytes(), type=_CondaRecord).files
            files += [name for name in listed if not name.startswith(("lib/", "include/", "share/"))]
    for site in {os.path.realpath(site) for site in sites}:
        for record in Path(site).glob("*.dist-info/RECORD"):
            with contextlib.suppress(OSError):
                names = _OUTSIDE_SITE.findall("\n" + os.fsdecode(record.read_bytes()))
                files += [os.path.normpath(f"{site}/{name}").removeprefix(f"{prefix}/") for name in names]
    return frozenset(files)


def find_editable_code(sites: Iterable[str]) -> Iterator[str]:
    """Yield the packages and modules of this interpreter's editable installs, without the rest of their projects."""
    for site in map(Path, sites):
        for file in site.glob("*.pth"):
            with contextlib.suppress(OSError, UnicodeDecodeError):
                for line in file.read_text(encoding="utf-8-sig").splitlines():
                    if line and (directory := os.path.normpath(site / line.rstrip())) in sys.path:
                        yield from _list_importable(Path(directory))
        for file in site.glob("*.dist-info/direct_url.json"):
            with contextlib.suppress(OSError, ValueError, ImportError):
                yield from _find_hooked_modules(file)


def _list_importable(directory: Path) -> Iterator[str]:
    for entry in directory.iterdir():
        is_package = entry.name.isidentifier() and any(any(entry.glob(each)) for each in ("*.py", "*/__init__.py"))
        if is_package or entry.suffix in {".py", ".so", ".egg-info"}:
            yield str(entry)


def _find_hooked_modules(origin_file: Path) -> Iterator[str]:
    """Yield the modules of an editable install that uses an import hook instead of a directory on ``sys.path``."""
    origin = msgspec.json.decode(origin_file.read_bytes(), type=_Origin)
    if origin.dir_info is None or not origin.dir_info.editable:
        return
    project = unquote(urlsplit(origin.url).path)
    if not (names := origin_file.with_name("top_level.txt")).exists():  # Only setuptools writes it.
        yield from _find_redirected_modules(origin_file.with_name("RECORD"), os.path.realpath(project))
        return
    for name in names.read_text(encoding="utf-8").split():
        if name.isidentifier() and (spec := importlib.util.find_spec(name)) is not None:
            places = spec.submodule_search_locations or [spec.origin or ""]
            yield from (place for place in places if place.startswith(f"{project}/"))


def _find_redirected_modules(record: Path, project: str) -> Iterator[str]:
    """Yield the project's modules whose paths an installed module quotes, as the hooks of ``editables`` do."""
    for hook in re.findall(r"^(\w+\.py),", record.read_text(encoding="utf-8"), re.MULTILINE):
        source = (record.parent.parent / hook).read_text(encoding="utf-8")
        for path in re.findall(rf"'({re.escape(project)}/[^']+\.py)'", source):
            yield path.removesuffix("/__init__.py")
