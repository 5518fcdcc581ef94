"""Copies jobs' warnings about possibly wrong results to this process's log, since nobody opens a completed job."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable

import msgspec

from blixard.domain.job_io.job_warning import RESULT_TOPICS, JobWarning, WarningTopic
from blixard.domain.job_io.log import to_single_line
from blixard.domain.lease import AttemptRef

MAX_REMEMBERED = 1_000


class WarningLog:
    """Logs each topic once per function. ``mask`` removes secrets from a text."""

    def __init__(self, mask: Callable[[str], str] = str) -> None:
        self._mask = mask
        self._logged: dict[tuple[str, str, WarningTopic], None] = {}

    def record(self, ref: AttemptRef, function: str, payload: bytes) -> None:
        """Log the encoded ``JobWarning`` that an attempt has sent."""
        try:
            warning = msgspec.json.decode(payload, type=JobWarning)
        except msgspec.MsgspecError:  # The control plane rejects it.
            return
        key = ref.namespace, function, warning.topic
        if not warning.text or warning.topic not in RESULT_TOPICS or key in self._logged:
            return
        if len(self._logged) >= MAX_REMEMBERED:
            del self._logged[next(iter(self._logged))]
        self._logged[key] = None
        logger = logging.getLogger(__name__)  # Created late, because a test's ``dictConfig`` disables existing loggers.
        with contextlib.suppress(ValueError):  # Under ``inline()``, the job may have closed the log's stream.
            logger.warning("job %s (%s): %s", ref.job_id, function, to_single_line(self._mask(warning.text)))
