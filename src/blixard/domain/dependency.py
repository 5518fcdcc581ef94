"""Dependencies between jobs."""

from __future__ import annotations

import enum

import msgspec

from blixard.domain.payload import Encoding
from blixard.domain.values.json_view import JsonView

INPUT_FILES = "input"
"""The first item of a ``ResultArgument.path`` that refers to artifacts."""


class On(enum.StrEnum):
    """The outcome that a dependency must have. On any other outcome, the dependent job is cancelled."""

    COMPLETED = "completed"
    FAILED = "failed"
    """Failed after exhausting its retries. Cancellation does not count."""
    ENDED = "ended"
    """Finished with any outcome."""


class Dependency(msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A dependency on ``job``, in the same namespace, which must finish with the outcome ``on``.

    A batch id refers to all jobs in the batch. The batch counts as failed if any job failed, otherwise as cancelled if
    any job was cancelled, and otherwise as completed.
    """

    job: str
    on: On = On.COMPLETED


class ResultArgument(
    msgspec.Struct, JsonView, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """A placeholder at ``path`` in the arguments for the result of ``job``, which must complete first.

    ``path`` starts with 0 for positional arguments and 1 for keyword arguments: ``[0, 2]`` is the third argument and
    ``[1, "size"]`` is the one named ``size``. Longer paths index into lists and dictionaries. ``encoding`` is the
    encoding of the other job's function. The results of a batch replace the items of the list at ``path``, which must
    have the same length.

    The path ``["input", directory]`` passes the artifacts instead, as input files in that directory.
    """

    job: str
    path: tuple[str | int, ...]
    encoding: Encoding = Encoding.JSON


class ResultSource(msgspec.Struct, frozen=True, array_like=True):
    """The job or batch whose result goes to ``path`` in the arguments. ``name`` is None once it has been removed."""

    path: tuple[str | int, ...]
    job: str
    name: str | None
