"""Spool a map's input list to a temporary file, so that it uses little memory and cannot change during the run."""

from __future__ import annotations

import array
import copy
import csv
import hashlib
import json
import os
import posixpath
import re
import shlex
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, TextIO
lazy import sys

import msgspec

from blixard.cli.text_input import decode_text, not_utf8_error
from blixard.domain.grants import InputFile, check_input_path
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MAX_ARGUMENTS_BYTES, MAX_BLOB_BYTES, MIB
from blixard.domain.values.converters import WORD
from blixard.errors import InvalidRequest, LimitExceeded
from blixard.system.platforms import read_at, to_posix

READ_BLOCK = 1 * MIB
SAMPLE_LINES = 20
_FORMATS = {".yaml": "YAML", ".yml": "YAML", ".toml": "TOML", ".xml": "XML", ".html": "HTML"}
_CSV_HEADING = re.compile(r'"?[^\W\d][\w .-]*"?(?:([,;\t])"?[^\W\d][\w .-]*"?)+')


class MapInput(msgspec.Struct, frozen=True, array_like=True):
    """One line of the list. With ``--files``, ``file`` is the digest of the file that the line names."""

    line: str
    file: str | None = None

    @property
    def arguments(self) -> bytes:
        return msgspec.json.encode([[self.line], {}])

    @property
    def typed_arguments(self) -> bytes:
        """The arguments for a function whose annotations convert the line."""
        return msgspec.json.encode([[{WORD: self.line}], {}])

    @property
    def job_path(self) -> str:
        """The file's path in the job's working directory, which the function receives."""
        return posixpath.normpath(self.line)

    @property
    def input_file(self) -> InputFile | None:
        return InputFile(path=self.job_path, digest=self.file) if self.file else None


class MapInputs:
    """The spooled inputs, accessible by index. Blank lines are not inputs. Closing this object deletes the file."""

    def __init__(self) -> None:
        self._spool = tempfile.TemporaryFile(prefix="blixard-map-")  # noqa: SIM115 - closed by close()
        self._starts = array.array("Q", [0])
        self._positions: Sequence[int] = ()
        """The index of each input among all lines."""
        self._encoder = msgspec.json.Encoder()
        self._decoder = msgspec.json.Decoder(MapInput)
        self.without_file = array.array("Q")
        """With ``--files``, the numbers of the lines that do not name a file."""

    def __len__(self) -> int:
        return len(self._positions)

    def __getitem__(self, index: int) -> MapInput:
        return self._decoder.decode(self._read_record(self._positions[index]))

    def _read_record(self, position: int) -> bytes:
        start, end = self._starts[position], self._starts[position + 1]
        return read_at(self._spool.fileno(), end - start, start)

    def with_blank_lines(self) -> MapInputs:
        """Return a view of all lines, which are the inputs of a map that was stored before 0.10."""
        view = copy.copy(self)
        view._positions = range(len(self._starts) - 1)  # noqa: SLF001 -- same class
        return view

    def fill(self, lines: BinaryIO, *, with_files: bool, isolation: Isolation, null_terminated: bool = False) -> None:
        """Spool every line.

        With ``null_terminated``, inputs are NUL-terminated and may span lines. Raises ``InvalidRequest`` or
        ``LimitExceeded``.
        """
        self._positions = positions = array.array("Q")
        read_inputs = _read_null_terminated if null_terminated else _read_lines
        with decode_text(lines, "the list", field="list", newline="" if null_terminated else None) as text:
            for number, line in enumerate(read_inputs(text), start=1):
                item = _read_line(line, number, with_files=with_files, isolation=isolation)
                if item.line.strip():
                    positions.append(number - 1)
                    if with_files and item.file is None:
                        self.without_file.append(number)
                record = self._encoder.encode(item)
                self._spool.write(record)
                self._starts.append(self._starts[-1] + len(record))
        self._spool.flush()

    def iter_records(self) -> Iterator[bytes]:
        """Return the records from which the map's identity is computed."""
        return map(self._read_record, self._positions)

    def describe_format(self, name: str) -> str | None:
        """Return a note if the list is a structured document, whose lines are probably not the intended inputs."""
        lines = [self[index].line for index in range(min(len(self), SAMPLE_LINES))]
        filled = [line.strip() for line in lines]
        suffix = Path(name).suffix.lower()
        if filled and _is_json_document(filled):
            return (
                "the list looks like a JSON document, which is not parsed: each line is one input, including brackets "
                "and commas; for one item per line: jq -cr '.[]' LIST | blixard map … -"
            )
        if suffix in {".csv", ".tsv"} or self._looks_like_csv(lines):
            return (
                "the list looks like CSV, which is not parsed: each line is one input, including the header and each "
                "line of a multi-line cell; skip the header with `tail -n +2 LIST`, and parse cells with "
                "Python's csv module"
            )
        if kind := _FORMATS.get(suffix) or (filled and filled[0].startswith("<?xml") and "XML"):
            return f"the list looks like {kind}, which is not parsed: each line is one input; extract the items first"
        return None

    def _looks_like_csv(self, lines: list[str]) -> bool:
        """Return whether the list starts with a multi-column header, followed by rows of the same width."""
        if len(lines) < 2 or not (heading := _CSV_HEADING.fullmatch(lines[0])):
            return False
        try:
            widths = [len(row) for row in csv.reader(lines, delimiter=heading[1]) if row]
        except csv.Error:
            return False
        # The sample may end within a quoted cell of its last row.
        return len(widths) > 1 and len(set(widths[:-1] if len(self) > len(lines) else widths)) == 1

    def close(self) -> None:
        self._spool.close()


def _is_json_document(lines: list[str]) -> bool:
    """Return whether the lines are a single array, or start a value that spans lines. JSON Lines is neither."""
    if not lines[0].startswith(("[", "{")):
        return False
    try:
        return isinstance(json.loads(lines[0]), list) and len(lines) == 1
    except json.JSONDecodeError as error:
        return error.pos == len(lines[0]) and len(lines) > 1
    except ValueError, RecursionError:
        return False


def _read_lines(text: TextIO) -> Iterator[str]:
    """Yield the lines without terminators. Cut an oversized one: its prefix is enough to raise the error."""
    while line := text.readline(MAX_ARGUMENTS_BYTES):
        yield line.removeprefix("\ufeff").removesuffix("\n")  # After `cat`, each file has its byte order mark.


def _read_null_terminated(text: TextIO) -> Iterator[str]:
    """Yield the NUL-terminated inputs. Stop at an oversized one: its prefix is enough to raise the error."""
    rest = ""
    while len(rest) <= MAX_ARGUMENTS_BYTES and (block := text.read(READ_BLOCK)):
        *complete, rest = (rest + block).split("\0")
        yield from complete
    if rest:
        yield rest


def _read_line(text: str, number: int, *, with_files: bool, isolation: Isolation) -> MapInput:
    if "\0" in text:
        error = not_utf8_error("the list", field="list")
        error.hint = f"for the output of `find -print0`, add --null; otherwise, {error.hint}"
        raise error
    if len(MapInput(text).arguments) > MAX_ARGUMENTS_BYTES:
        raise LimitExceeded(
            f"line {number} of the list exceeds {MAX_ARGUMENTS_BYTES // MIB} MiB as JSON (MAX_ARGUMENTS_BYTES)",
            field="list",
            hint="put the data in a file, list the file's name instead, and use --files",
        )
    if not with_files or not text or not os.path.isfile(text):  # noqa: PTH113 -- Path.is_file fails on long lines
        return MapInput(text)
    text = to_posix(text)
    _check_job_path(text, number, isolation)
    return MapInput(text, hash_file(Path(text)))


def _check_job_path(text: str, number: int, isolation: Isolation) -> None:
    job_path = posixpath.normpath(text)
    if job_path.startswith("/") and isolation is Isolation.MINIMAL:
        raise InvalidRequest(
            f"line {number}: {text} is an absolute path: --files supports absolute paths only in a sandbox",
            field="list",
            hint="use --isolation standard, or relative paths",
        )
    try:
        check_input_path(job_path)
    except InvalidRequest as error:
        raise InvalidRequest(
            f"line {number}: {text} is outside of the current directory",
            field="list",
            hint="change to the directory that contains the files, or use absolute paths",
        ) from error


def hash_file(path: Path) -> str:
    """Return the SHA-256 of a file, reading it in blocks. Raises ``InvalidRequest`` or ``LimitExceeded``."""
    digest, size = hashlib.sha256(), 0
    try:
        with path.open("rb") as file:
            while block := file.read(READ_BLOCK):
                digest.update(block)
                size += len(block)
    except OSError as error:
        raise InvalidRequest(f"cannot read {path}: {error.strerror}", field="list") from error
    if size > MAX_BLOB_BYTES:
        raise LimitExceeded(f"{path} is {size} bytes; the limit is {MAX_BLOB_BYTES} (MAX_BLOB_BYTES)", field="list")
    return digest.hexdigest()


def pipe_example(function: str, values: str = "VALUE …") -> str:
    """Return a shell command that pipes individual values into `map`."""
    return rf"printf '%s\n' {values} | blixard map {function} -"


def open_input_list(name: str, function: str) -> BinaryIO:
    """Open the list; ``-`` is standard input. Raises ``InvalidRequest``."""
    if name == "-":
        return sys.stdin.buffer
    path = Path(name)
    if path.is_dir():
        raise InvalidRequest(
            f"{name} is a directory, not a list with one input per line",
            field="list",
            hint=(
                "to use the files in the directory: "
                f"{pipe_example(f'--files {function}', f'{shlex.quote(str(path))}/*')}"
            ),
        )
    try:
        return path.open("rb")
    except FileNotFoundError as error:
        raise InvalidRequest(
            f"input list not found: {name}",
            field="list",
            hint=f"pass a file with one input per line, or pass values as lines: {pipe_example(function)}",
        ) from error
    except OSError as error:
        raise InvalidRequest(f"cannot read {name}: {error.strerror}", field="list") from error
