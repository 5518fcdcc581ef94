"""What a job's checkpoint stores besides the contents of its files."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from blixard.domain.rules.limits import MAX_JOB_CALL_BYTES, MAX_STREAM_VALUES
from blixard.domain.step import StepRecord

RESUME_CALL = "resume"
"""Call type that gives an attempt the checkpoint's part of the stream, and returns the length of the earlier stream."""
HAS_CHILD_CALL = "has_child"
"""Call type that returns whether any attempt has submitted the child with a key."""
StreamLength = Annotated[int, msgspec.Meta(ge=0, le=MAX_STREAM_VALUES)]


class UsedRecords(msgspec.Struct, frozen=True, omit_defaults=True):
    """The steps, sleeps and waits that had finished: all positions below ``end``, except for ``gaps``."""

    end: int = 0
    gaps: frozenset[int] = frozenset()
    unfinished: tuple[StepRecord, ...] = ()
    """The calls that were running in the gaps. A step has no stored record until it ends."""

    def __contains__(self, position: int) -> bool:
        return position < self.end and position not in self.gaps


class HistoryPosition(msgspec.Struct, frozen=True, omit_defaults=True):
    """A checkpoint's place in the job's history."""

    records: UsedRecords = UsedRecords()
    children: int = 0
    stream_length: StreamLength = 0
    follows_resume: bool = False
    """Whether the job had called ``resume``, so that its next attempt is expected to call it too."""
    iterations: int = 0
    """The number of checkpoints that have followed ``resume``, in all attempts."""
    enclosing_steps: tuple[int, ...] = ()
    """The positions of the steps inside which the checkpoint was stored."""
    checkpoints: int = 0
    """The number of checkpoints up to this one, in all attempts."""


class DirectoryEntry(msgspec.Struct, frozen=True, array_like=True):
    """A name in the output directory, relative to it. Times are in nanoseconds."""

    name: str
    kind: Literal["file", "directory", "link", "absolute_link", "hard_link"]
    mode: int
    modified_at: int
    changed_at: int
    target: str = ""
    """The text of a relative link. For the other links, a path relative to the output directory."""


class CheckpointMetadata(msgspec.Struct, frozen=True, omit_defaults=True):
    """Only the job's own process applies this. Both fields are empty for a checkpoint of release 0.6."""

    position: HistoryPosition | None = None
    entries: tuple[DirectoryEntry, ...] = ()


class EncodedMetadata(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A checkpoint's metadata as JSON, which the server does not read, and the number of yielded values to keep."""

    text: Annotated[str, msgspec.Meta(max_length=MAX_JOB_CALL_BYTES)]
    stream_length: StreamLength = 0
