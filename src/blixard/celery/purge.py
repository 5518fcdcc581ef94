"""Purges a queue. On Redis, workers hold the delayed tasks, which therefore survive a purge; here they do not."""

from __future__ import annotations

import datetime as dt
import itertools
import logging
import shlex

from blixard.celery.broker import Broker, get_client, iter_jobs
from blixard.domain.state_machine import JobState
from blixard.errors import Forbidden
from blixard.protocol.bulk import BulkAction, BulkRequest
from blixard.protocol.jobs import JobFilter

MAX_COUNTED = 10_000
logger = logging.getLogger(__name__)


def purge_queue(broker: Broker, queue: str) -> int:
    """Cancel a queue's waiting tasks and return their number. Log how to undo that if some may have been delayed."""
    where = JobFilter(tag=broker.app, queue=queue, states=(JobState.PENDING,))
    now = dt.datetime.now(dt.UTC)
    try:
        waiting = itertools.islice(iter_jobs(where), MAX_COUNTED)
        is_delayed = [job.run_at > max(now, job.created_at) for job in waiting]
    except Forbidden:  # A purge does not need the scope ``read``.
        is_delayed = []
    purged = get_client().bulk(BulkRequest(action=BulkAction.CANCEL, where=where)).changed
    unchecked = purged - len(is_delayed)
    if any(is_delayed) or unchecked > 0:
        logger.warning(
            "A purge also cancels tasks with a countdown or ETA (delayed: %d%s). To restore all purged tasks, run: "
            "blixard retry --state cancelled %s",
            sum(is_delayed),
            f", not checked: {unchecked}" if unchecked > 0 else "",
            shlex.join(["--tag", broker.app, "--queue", queue, "--ended-since", now.isoformat(timespec="seconds")]),
        )
    return purged
