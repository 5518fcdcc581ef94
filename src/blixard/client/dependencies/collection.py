"""The files and hosts that a scan has found so far."""

from __future__ import annotations

import hashlib
import os
import re
import tomllib
from pathlib import Path, PurePosixPath
from urllib.parse import unquote

import msgspec

from blixard.domain.image import get_url_host
from blixard.domain.rules.limits import MIB
from blixard.domain.values.dependency_files import MAX_DEPENDENCY_BYTES, MAX_DEPENDENCY_FILES, DependencyFiles, Table
from blixard.errors import InvalidRequest

ARCHIVES = (".whl", ".tar.gz", ".zip", ".html")
_MAX_CONTENT_BYTES = MAX_DEPENDENCY_BYTES // 2
"""Leaves room for the encoding, and for the pins of a named image."""


class Collection:
    """Holds files by their absolute paths, until ``pack`` makes them relative to their common parent."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.files = DependencyFiles()
        self.project: Path | None = None
        self.tables: dict[Path, Table] = {}
        self.contents: dict[Path, bytes] = {}
        self.withheld: set[Path] = set()
        """The private files that releases before 0.6 added to ``contents``."""
        self.stubs: set[Path] = set()
        self.tags: dict[Path, str] = {}
        self.projects: list[Path] = []
        """The directories of all local projects."""
        self.hosts: set[str] = set()
        self.index_hosts: set[str] = set()
        """The hosts that only the indexes of a lock need."""
        self.visited: set[Path] = set()
        """The directories that paths in the files pass through."""
        self.stamps: dict[Path, object] = {}
        """The state of each path on which the scan depends."""
        self._size = 0

    def exists(self, path: Path) -> bool:
        return self.stamps.setdefault(path, _read_stamp(path)) is not None

    def is_current(self) -> bool:
        """Return whether another scan would have the same result."""
        return all(_read_stamp(path) == stamp for path, stamp in self.stamps.items())

    def read_toml(self, path: Path) -> Table:
        """Parse a TOML file. A missing file is empty."""
        try:
            return tomllib.loads(read_text(path)) if self.exists(path) else {}
        except tomllib.TOMLDecodeError as error:
            raise file_error(path, f"the file is not valid TOML: {error}", "correct or recreate it") from None

    def read_nearby_toml(self, path: Path) -> Table:
        """Parse a file that only matters if it has settings for uv, and may otherwise be invalid."""
        if (
            self.exists(path)
            and os.access(path, os.R_OK)
            and (path.name == "uv.toml" or b"uv" in path.read_bytes().replace(b"\0", b""))
        ):
            return self.read_toml(path)
        return {}

    def add_file(self, path: Path) -> None:
        if path not in self.contents and self.exists(path):
            self._size += path.stat().st_size
            if self._size > _MAX_CONTENT_BYTES or len(self.contents) + len(self.tables) >= MAX_DEPENDENCY_FILES:
                raise file_error(
                    path,
                    f"the local packages exceed {_MAX_CONTENT_BYTES // MIB} MiB or {MAX_DEPENDENCY_FILES:,} files",
                    "serve large packages from an index, and list a project's dependencies in its pyproject.toml",
                )
            self.contents[path] = path.read_bytes()

    def add_index(self, path: Path) -> None:
        """Add a directory of packages, which is flat or has a subdirectory for each project."""
        if self.exists(path):
            for each in (path, *path.glob("*"), *path.glob("*/index.html")):
                is_page = each.name == "index.html"
                for file in each.parent.iterdir() if is_page else (each,):
                    if file.name.endswith(ARCHIVES) and file.is_file():
                        self.add_file(file)

    def add_url(self, url: str) -> None:
        if host := get_url_host(url):
            self.hosts.add(host)

    def pack(self) -> bytes:
        """Return the blob, which does not depend on where the files are."""
        root = self._find_root()

        def name(path: Path) -> str:
            return path.relative_to(root).as_posix()

        files = self.files
        files.tables = {name(path): table for path, table in self.tables.items()}
        files.contents = {name(path): content for path, content in self.contents.items() if path not in self.tables}
        files.directory, files.stubs = name(self.directory), sorted(map(name, self.stubs))
        files.tags = {name(path): tag for path, tag in self.tags.items()}
        files.project = None if self.project is None else name(self.project)
        links = sorted(name(path) for path in self.withheld if path.is_symlink())
        notes = [f"{link} was not uploaded, because it links to a hidden, ignored or excluded file" for link in links]
        return msgspec.structs.replace(files, notes=files.notes + notes).encode()

    def compute_former_digest(self) -> str | None:
        """Return the digest that the packed blob had with the withheld files, or None if there was no such blob."""
        try:
            if not self.withheld or sum(path.stat().st_size for path in self.withheld) > _MAX_CONTENT_BYTES:
                return None
            root = self._find_root()
            withheld = {path.relative_to(root).as_posix(): path.read_bytes() for path in self.withheld}
        except OSError:
            return None
        former = msgspec.structs.replace(self.files, contents=self.files.contents | withheld)
        return hashlib.sha256(former.encode()).hexdigest()

    def _find_root(self) -> str:
        parents = (path.parent for path in (*self.tables, *self.contents, *self.withheld))
        return os.path.commonpath([self.directory, *self.visited, *self.tags, *parents])


def to_local_path(location: str) -> PurePosixPath | None:
    """Return the path that a path or ``file:`` URL refers to, or None for any other URL."""
    location = re.sub(r"^(file:/*)?\$\{PROJECT_ROOT\}", ".", location)
    if location.startswith("file:"):
        location = unquote(re.sub(r"^file:(//(localhost)?)?(/(?=[A-Za-z]:))?|#.*", "", location))
    return None if "://" in location else PurePosixPath(location.replace("\\", "/"))


def join_path(directory: Path, path: PurePosixPath | str) -> Path:
    """Join paths as uv does, without resolving symlinks."""
    return Path(os.path.normpath(directory / path))


def read_text(path: Path, limit: int = _MAX_CONTENT_BYTES) -> str:
    """Read a dependency file in UTF-8 or UTF-16, with any line endings. Raises ``InvalidRequest``."""
    if "\0" in str(path):
        raise file_error(path.parent, "a file name contains a null character", "correct the name")
    try:
        with path.open("rb") as file:
            content = file.read(limit + 1)
        if len(content) > limit:
            raise file_error(path, f"the file is larger than {limit} bytes", "list fewer packages")
        # `pip freeze > requirements.txt` writes UTF-16 in PowerShell.
        text = content.decode("utf-16" if content.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig")
    except OSError as error:
        raise file_error(path, str(error.strerror), "relative paths are resolved from the current directory") from None
    except UnicodeDecodeError:
        raise file_error(path, "it is not UTF-8 text", "save it as UTF-8") from None
    return re.sub(r"\r\n?", "\n", text)


def file_error(path: Path, reason: str, hint: str | None) -> InvalidRequest:
    return InvalidRequest(f"{path}: {reason}", field="image.lock", hint=hint)


def _read_stamp(path: Path) -> tuple[int, ...] | None:
    try:
        status = path.stat()
    except (OSError, ValueError):
        return None
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino
