"""Warns the caller about files that a job wrote but that were discarded."""

from __future__ import annotations

import logging
import sys
import warnings

from blixard.client.results import LostFilesFilter
from blixard.protocol.jobs import JobResult

logger = logging.getLogger(__name__)
_filter = LostFilesFilter()


class FilesNotKept(UserWarning):
    """A job wrote files outside its output directory that could not be kept, for example because it has secrets."""


def warn_discarded_files(end: JobResult) -> None:
    """Warn about discarded files, once per function and file, attributing the warning to the caller's line.

    ``FilesNotKept`` is raised only if an error filter names it explicitly, so ``-W error`` cannot lose a result.
    """
    if end.not_kept is None or (message := _filter.get_new_warning(end.not_kept)) is None:
        return
    level, frame = 2, sys._getframe(1)  # noqa: SLF001 -- ``skip_file_prefixes`` requires Python 3.12
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("blixard."):
        level, frame = level + 1, frame.f_back
    try:
        warnings.warn(FilesNotKept(f"{end.not_kept.job}: {message}"), stacklevel=level)
    except FilesNotKept as warning:
        if any(action == "error" and kind is FilesNotKept for action, _, kind, *_ in warnings.filters):
            raise
        logger.warning("%s", warning)
