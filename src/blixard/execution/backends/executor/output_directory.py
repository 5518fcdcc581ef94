"""Send a running job's output directory to its worker, and fill it from a checkpoint.

The job's own process reads and writes the files, so no privileged process touches a directory that a job can still
change, and the same code works in a VM. ``../files/exchange.py`` is the other end.
"""

from __future__ import annotations

import os
import threading

import msgspec

from blixard.domain.artifact import OUTPUT
from blixard.domain.job_io.checkpoint import CheckpointMetadata, HistoryPosition
from blixard.domain.job_io.file_parts import PART_BYTES, FilePart, decode_part, encode
from blixard.domain.job_io.job_call import CallKind
from blixard.domain.rules.limits import KIB, MAX_JOB_CALL_BYTES
from blixard.errors import Conflict, LimitExceeded
from blixard.execution.backends.executor.output_metadata import apply_entries, list_entries
from blixard.execution.backends.files.output_files import OutputLimitExceeded, find_files
from blixard.job.calls import JobCallSender, WorkerChannel

MAX_NAMES_SHOWN = 10
_ONLY_FILES = "the checkpoint lacks links, empty directories, modes and times until every server runs Blixard 0.7"


class OutputDirectory:
    """The output directory of one attempt. The methods raise ``OSError``, or the error of the worker's reply."""

    def __init__(self, working_directory: str, channel: WorkerChannel) -> None:
        self._path = os.path.join(working_directory, OUTPUT)
        self._calls = JobCallSender(channel)
        self._lock = threading.Lock()
        self._is_finished = False
        self.restored: CheckpointMetadata | None = None

    def check_available(self, call: str) -> None:
        if self._is_finished:
            raise Conflict(f"{call} was called after the job had returned")

    def save_checkpoint(self, position: HistoryPosition) -> str:
        """Durably store the directory as the job's checkpoint. Return a warning about what it lacks, if anything."""
        with self._lock:
            self.check_available("job.checkpoint()")
            self._send()
            entries, dropped = list_entries(self._path, MAX_JOB_CALL_BYTES - len(encode(position)) - KIB)
            reply = self._calls.ask_json(CallKind.CHECKPOINT, encode(CheckpointMetadata(position, entries)))
        return _ONLY_FILES if reply == b"false" else _describe_dropped(dropped)

    def restore_checkpoint(self) -> None:
        """Fill the directory from the job's checkpoint."""
        previous = None
        while (part := decode_part(self._calls.ask_json(CallKind.READ_PART, b"null"))) is not None:
            path = os.path.join(self._path, part.name)
            os.makedirs(os.path.dirname(path), exist_ok=True)
            with open(path, "ab" if part.name == previous else "wb") as file:
                file.write(part.data)
            previous = part.name
        metadata = msgspec.json.decode(self._calls.ask_json(CallKind.READ_METADATA, b"null"), type=CheckpointMetadata)
        apply_entries(self._path, metadata.entries)
        self.restored = metadata

    def finish(self) -> None:
        """Send the files as the job's output. A surviving thread can no longer replace them with a checkpoint."""
        self._is_finished = True
        with self._lock:
            self._send()

    def _send(self) -> None:
        """Copy the files to the worker, replacing any that it received earlier."""
        self._calls.ask(CallKind.BEGIN_FILES, None)
        directory = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            files = list(find_files(directory))
        except OutputLimitExceeded as error:
            raise LimitExceeded(f"the job's output directory: {error.message}") from None
        finally:
            os.close(directory)
        for file in files:
            self._send_file(file.name)

    def _send_file(self, name: str) -> None:
        with open(os.path.join(self._path, name), "rb") as file:
            while True:
                data = file.read(PART_BYTES)
                self._calls.ask_json(CallKind.WRITE_PART, encode(FilePart(name, data)))
                if len(data) < PART_BYTES:
                    return


def _describe_dropped(dropped: list[str]) -> str:
    if not dropped:
        return ""
    more = f" and {len(dropped) - MAX_NAMES_SHOWN} more" if len(dropped) > MAX_NAMES_SHOWN else ""
    return f"the checkpoint does not keep {', '.join(dropped[:MAX_NAMES_SHOWN])}{more}"
