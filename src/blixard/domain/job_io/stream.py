"""The messages that change a job's stream. ``core/services/DESIGN.md`` has the rules."""

from __future__ import annotations

import enum
from typing import Annotated, NamedTuple

import msgspec

from blixard.domain.rules.limits import MAX_NAME_LENGTH, MAX_STREAM_BYTES, MAX_STREAM_VALUE_BYTES, MAX_STREAM_VALUES
from blixard.domain.values.typed_json import check_types
from blixard.errors import LimitExceeded

YIELD_CALL = "yield"
STREAM_CALL = "stream"
"""One-way call type whose payload is a ``StreamChange``."""
FLUSH_CALL = "flush_stream"
"""Call type that only waits until the earlier changes are stored, as every call with a reply does."""
JOB_OWNER = ""
WINDOW_ITEMS = 2_000
WINDOW_BYTES = 1024 * 1024
"""After sending this many items or bytes, a job waits until they are stored."""
MAX_BATCH_ITEMS = 5 * WINDOW_ITEMS
"""The items in one request of a worker."""
OwnerKey = Annotated[str, msgspec.Meta(max_length=MAX_NAME_LENGTH + len("name "))]


class ChangeKind(enum.StrEnum):
    VALUES = "values"
    """The owner has produced its next values."""
    BEGIN = "begin"
    """The owner runs again, from its first value."""
    RESTART = "restart"
    """The same within one attempt, because its function is retried."""
    END = "end"
    """The owner has no further values to repeat."""
    FINISH = "finish"
    """The values of the owners hold until they run again."""
    KEEP = "keep"
    """A replay has skipped the owners, so their values hold."""
    HIDE = "hide"
    """The owners are the steps inside a failed try of ``owner``."""
    SHOW = "show"
    """They are inside its last try, which an earlier attempt may have seen fail."""
    CONTINUE = "continue"
    """The attempt continues the previous one in memory, and repeats none of its values."""


class StreamValue(msgspec.Struct, frozen=True, array_like=True):
    value: msgspec.Raw
    types: str | None = None

    def check(self) -> None:
        """Raise ``LimitExceeded`` if the value is too large."""
        if (size := len(self.value)) > MAX_STREAM_VALUE_BYTES:
            raise LimitExceeded(
                f"a value of the stream is {size} bytes of JSON; the limit is {MAX_STREAM_VALUE_BYTES} "
                "(MAX_STREAM_VALUE_BYTES)",
                field="value",
                hint="split the value, or write it to a file",
            )
        check_types(self.types, "types")


class StreamChange(msgspec.Struct, frozen=True, array_like=True):
    """``position`` is that of the first value. Only the job has one, since a step always continues where it is."""

    kind: ChangeKind
    owner: OwnerKey = JOB_OWNER
    position: Annotated[int, msgspec.Meta(ge=0, le=2 * MAX_STREAM_VALUES)] | None = None
    values: list[StreamValue] = []
    owners: list[OwnerKey] = []
    around: list[OwnerKey] | None = None
    """The job and the enclosing owners, if a step is called in order: by the job's own task, beside no other step."""

    def count_items(self) -> int:
        return max(len(self.values) + len(self.owners) + len(self.around or ()), 1)


class StreamEntry(NamedTuple):
    """A stored value. ``position`` is its number in the job's log."""

    position: int
    value: str
    types: str | None


def name_step_owner(position: int) -> str:
    return f"step {position}"


def stream_full_error() -> LimitExceeded:
    return LimitExceeded(
        f"a stream can have at most {MAX_STREAM_VALUES} values (MAX_STREAM_VALUES) and {MAX_STREAM_BYTES} bytes "
        "(MAX_STREAM_BYTES)",
        field="value",
        hint="write the data to files, or let a workflow call job.continue_as_new()",
    )
