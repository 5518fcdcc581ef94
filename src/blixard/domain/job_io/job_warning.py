"""Warnings that are stored with a job, because the log of one attempt among many is easy to miss."""

from __future__ import annotations

import enum
from typing import Annotated

import msgspec

WARN_CALL = "warn"
"""Call type that sends a ``JobWarning``."""
MAX_WARNING_LENGTH = 2_000


class WarningTopic(enum.StrEnum):
    """A job keeps only its latest warning on each topic."""

    NEW_CODE = "new_code"
    LIMIT = "limit"
    THREADS = "threads"
    UNUSED = "unused"
    NESTED_LIMIT = "nested_limit"
    CHECKPOINT_FILES = "checkpoint_files"
    CHECKPOINT_ORDER = "checkpoint_order"
    CHECKPOINT_REPLAY = "checkpoint_replay"
    UPLOAD = "upload"
    """Sent by the worker, like ``STUCK_UPLOAD``. Both apply only to the current attempt, and are shown by ``why``."""
    STUCK_UPLOAD = "stuck_upload"
    DOWNLOAD = "download"
    STUCK_DOWNLOAD = "stuck_download"
    """Sent by a worker that requeues the job. Only the alerts show it."""
    QUOTA_WAIT = "quota_wait"
    """The quota that has suspended a workflow's latest attempt. Only ``why`` shows it."""
    OPEN_TRANSACTION = "open_transaction"
    OMITTED_LINKS = "omitted_links"


RESULT_TOPICS = frozenset(
    {
        WarningTopic.OPEN_TRANSACTION,
        WarningTopic.NEW_CODE,
        WarningTopic.THREADS,
        WarningTopic.UNUSED,
        WarningTopic.CHECKPOINT_FILES,
        WarningTopic.CHECKPOINT_ORDER,
        WarningTopic.CHECKPOINT_REPLAY,
    }
)
"""The warnings about a possibly wrong result, which the worker logs."""


class JobWarning(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An empty ``text`` withdraws the warning."""

    topic: WarningTopic
    text: Annotated[str, msgspec.Meta(max_length=MAX_WARNING_LENGTH)]
