"""Finds the paths and URLs in requirements files."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from blixard.client.dependencies.collection import ARCHIVES, Collection, file_error, join_path, read_text, to_local_path
from blixard.client.dependencies.projects import add_package, is_project
from blixard.domain.image import MAX_LOCK_BYTES, PASSWORD_HINT, RequirementLine, parse_packages, split_requirements
from blixard.domain.values.dependency_files import PackageIndex
from blixard.errors import InvalidRequest

MAX_INCLUDED_FILES = 100
SETUP_FILES = ("setup.py", "setup.cfg")
_LONG_NAMES = {"-r": "--requirement", "-c": "--constraint", "-i": "--index-url", "-f": "--find-links"}
_WITH_VALUE = {*_LONG_NAMES.values(), "--extra-index-url", "--trusted-host", "--no-binary", "--only-binary"}
_IGNORED = {
    "--prefer-binary": "use --only-binary :all:",
    "--use-feature": "remove it",
}
"""The options of pip that uv ignores in a file, with their alternatives. They serve to speed up an installation."""
_LOCATION = re.compile(
    r"(?P<editable>(-e|--editable)[= ]?\s*)?(?P<name>[\w.-]+\s*(\[[^]]*\])?\s*@\s*)?"
    r"[\"']?(?P<location>.*?)(?P<extras>\[[^]]*\])?[\"']?(?P<rest>(\s;|;\s|\s--).*)?"
)


class RequirementsScanner:
    """Copies requirements files into the directory in which uv runs, with their paths adjusted.

    ``plain`` has their requirements, or is None once they contain more than requirements, ``-r`` and ``-i``.
    """

    def __init__(self, found: Collection) -> None:
        self._found = found
        self._names: dict[tuple[str, bool], str] = {}
        self.plain: list[RequirementLine] | None = []
        self.indexes: list[PackageIndex] = []
        self.unhashed: list[Path] = []
        self.requires_hashes = False

    def add(self, path: Path, *, is_constraint: bool = False) -> str:
        """Add a file and those that it refers to, and return the name of its copy. Raises ``InvalidRequest``."""
        self._found.exists(path)
        text, key = read_text(path, MAX_LOCK_BYTES), (os.path.realpath(path), is_constraint)
        if path.name in SETUP_FILES:  # Only building the project reveals its requirements.
            text = path.absolute().parent.as_uri()
        if key in self._names:
            return self._names[key]
        if len(self._names) == MAX_INCLUDED_FILES:
            raise file_error(path, f"more than {MAX_INCLUDED_FILES} files are included", "combine some of the files")
        name = self._names[key] = f"{len(self._names) + 1}-{re.sub(r'[^A-Za-z0-9-]', '_', path.stem)}.txt"
        lines: list[str] = []
        own: list[RequirementLine] = []
        for number, entry in split_requirements(text):
            lines += [""] * (number - 1 - len(lines))  # uv's errors then have the original line number.
            if "${" in entry.replace("${PROJECT_ROOT}", ""):
                raise file_error(path, f"line {number}: environment variables are not expanded", PASSWORD_HINT)
            try:
                if entry.startswith("-") and not entry.startswith(("-e", "--editable")):
                    for option, value in _split_options(entry):
                        lines.append(self._add_option(path, option, value, is_constraint=is_constraint))
                else:
                    lines.append(self._add_requirement(path, entry, own))
                    self.unhashed += [path] * (not is_constraint and "--hash" not in entry)
            except InvalidRequest as error:
                raise file_error(path, f"line {number}: {error.message}", error.hint) from None
        if self.plain is not None:
            self.plain += own
        self._found.contents[self._found.directory / name] = "\n".join([*lines, ""]).encode()
        return name

    def _add_option(self, path: Path, option: str, value: str, *, is_constraint: bool) -> str:
        """Return the line that uv reads in place of an option."""
        local = to_local_path(value)
        if option != "--requirement" and (option != "--index-url" or local is not None):
            self.plain = None
        match option:
            case "--requirement" | "--constraint" if local is not None:
                value = self.add(path.parent / local, is_constraint=is_constraint or option == "--constraint")
            case "--requirement":
                raise InvalidRequest("only local files can be included", hint="download the file")
            case "--index-url" | "--extra-index-url" | "--find-links" | "--constraint":
                if local is not None:
                    directory = self._locate(str(local), path.parent, Path.cwd())
                    self._found.add_index(directory)
                    value = self._refer_to(directory)
                elif option != "--index-url":  # That one may have a user name, and is checked as the image's index.
                    self._add_url(value)
                if option.endswith("index-url"):
                    value = value.rstrip("/")
                    self.indexes.append(PackageIndex(value, default=option == "--index-url"))
            case "--trusted-host":
                self._found.files.trusted_hosts.append(value)
                return ""
            case "--require-hashes":
                self.requires_hashes = True
                return ""
            case "--pre":
                raise InvalidRequest("uv does not apply --pre in a file", hint='set prerelease = "allow" in uv.toml')
            case _ if option in _IGNORED:
                self._found.files.notes.append(f"uv ignores {option} in {path.name}; {_IGNORED[option]}")
                return ""
            case _ if option not in {*_WITH_VALUE, "--no-index"}:
                raise InvalidRequest(f"{option[:40]!r} is not an option of requirements files", hint="remove it")
        return "" if option == "--index-url" and local is None else f"{option} {value}".strip()

    def _add_requirement(self, path: Path, entry: str, plain: list[RequirementLine]) -> str:
        """Return the line that uv reads in place of a requirement."""
        try:
            [line] = parse_packages([entry])
        except InvalidRequest:
            self.plain = None
        else:
            plain.append(line)
            self._found.add_url(line.url or "")
            return "" if line.name == "blixard" else entry
        parts = _LOCATION.fullmatch(entry)
        assert parts is not None
        location = parts["location"]
        if (local := to_local_path(location)) is None:
            self._add_url(location)
            if parts["editable"]:
                raise InvalidRequest("uv installs only local directories as editable", hint="remove -e")
            return entry
        if not (parts["editable"] or parts["name"] or re.search(r"^\.|[/\\]", location) or location.endswith(ARCHIVES)):
            parse_packages([entry.partition(" --")[0]])
            return entry
        # pip resolves these paths from the current directory, but a file is often used from elsewhere.
        bases = (Path.cwd(), path.parent) if is_project(join_path(Path.cwd(), local)) else (path.parent, Path.cwd())
        package = self._locate(str(local).partition("#egg=")[0], *bases)
        add_package(self._found, package)
        return f"{parts['name'] or ''}{self._refer_to(package)}{parts['extras'] or ''} {parts['rest'] or ''}"

    def _add_url(self, url: str) -> None:
        parse_packages([f"package @ {url}"])  # Rejects passwords and other protocols.
        self._found.add_url(url)

    def _locate(self, local: str, *bases: Path) -> Path:
        for base in bases:
            if self._found.exists(path := join_path(base, local)):
                return path
        hint = "if `pip freeze` wrote this line, as it does under conda, use `pip list --format=freeze`"
        raise InvalidRequest(f"the local path {local[:200]!r} does not exist", hint=hint)

    def _refer_to(self, path: Path) -> str:
        return f"./{Path(os.path.relpath(path, self._found.directory)).as_posix()}"


def _split_options(entry: str) -> Iterator[tuple[str, str]]:
    """Yield the options of a line by their long names. A value may be quoted, or contain spaces as it can for uv."""
    try:
        words = shlex.split(entry.replace("\\", "/"))
    except ValueError:  # An apostrophe in a file name.
        words = entry.split()
    for text in re.split(r"\n(?=-[-a-z])", "\n".join(words)):
        option = re.split(r"[=\n]", text)[0] if text.startswith("--") else text[:2]
        value = text.removeprefix(option).lstrip("=\n").replace("\n", " ")
        if not value and _LONG_NAMES.get(option, option) in _WITH_VALUE:
            raise InvalidRequest(f"{option} has no value", hint="add one, or remove the option")
        yield _LONG_NAMES.get(option, option), value
