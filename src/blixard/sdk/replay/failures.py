"""Decides whether a child's failure fails its workflow."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from blixard.client.results import describe_outcome
from blixard.domain.dependency import Dependency, On
from blixard.domain.job_io.workflow_call import FailedChild
from blixard.domain.rules.batch import parent_batch_id
from blixard.errors import ChildFailed
from blixard.protocol.jobs import JobResult
from blixard.sdk.replay.child_errors import add_cause, get_hint
from blixard.sdk.results import PARENT_ENDED


class Failures:
    """The failures that a workflow's code has received."""

    def __init__(self) -> None:
        self.after: dict[str, Sequence[Dependency]] = {}
        """The dependencies of each child and map."""
        self.cancelled: set[str] = set()
        """The children and maps that the code has cancelled."""
        self.abandoned: set[str] = set()
        """Those that it has stopped waiting for, as after a timeout."""
        self.received: list[tuple[str, BaseException]] = []
        self.awaited_together: list[Sequence[str]] = []

    def find_source(self, error: BaseException | None) -> str | None:
        """Return the child whose failure this error is, or the first such child of an exception group."""
        if isinstance(error, BaseExceptionGroup):
            return self.find_source(error.exceptions[0])
        return next((job_id for job_id, received in self.received if received is error), None)

    def find_unhandled(
        self, failed: Sequence[FailedChild], uncaught: BaseException | None, unread: Sequence[str] = ()
    ) -> FailedChild | None:
        """Return the first child that failed of its own accord and that the code has not handled.

        If the error ``uncaught`` ended the code, only the failures behind that error are considered. ``unread``
        names a child once for each of its errors that does not count as caught.
        """
        if (source := self.find_source(uncaught)) is not None:
            return self.find_first_cause(failed, source)
        causes = self._list_causes(failed)
        caught = set(Counter(job_id for job_id, _ in self.received) - Counter(unread))
        # A map or a gather raises only its first error, so catching that one handles the others too.
        caught |= {job_id for ids in self.awaited_together if not caught.isdisjoint(ids) for job_id in ids}
        handled = (
            self.expand_dependencies({parent_batch_id(job_id) or job_id for job_id in caught}) | self.list_dropped()
        )
        return next((child for child in causes if not {child.id, parent_batch_id(child.id)} & handled), None)

    def list_dropped(self) -> set[str]:
        """Return the children and maps whose outcomes no longer matter to the code."""
        return self.cancelled | self.expand_dependencies(self.abandoned)

    def list_handlers(self, failed: Sequence[FailedChild], kept: Sequence[str]) -> list[str]:
        """Return the children and maps that were to run even after a failure that a retry would reopen."""
        staying = self.expand_dependencies({*kept, *filter(None, map(parent_batch_id, kept))}) | self.list_dropped()
        causes = [{child.id, parent_batch_id(child.id) or child.id} for child in self._list_causes(failed)]
        reopened = {name for names in causes if names.isdisjoint(staying) for name in names}
        return [
            job_id
            for job_id, edges in self.after.items()
            if reopened & self.expand_dependencies({edge.job for edge in edges if edge.on is not On.COMPLETED})
        ]

    def find_first_cause(self, failed: Sequence[FailedChild], job_id: str) -> FailedChild | None:
        """Return the first failure among a child and everything that had to complete before it."""
        behind = self.expand_dependencies({job_id})
        return next((each for each in self._list_causes(failed) if {each.id, parent_batch_id(each.id)} & behind), None)

    def _list_causes(self, failed: Sequence[FailedChild]) -> Iterator[FailedChild]:
        ended_badly = {name for child in failed for name in (child.id, parent_batch_id(child.id))}
        return (child for child in failed if not self._is_skipped_dependent(child, ended_badly))

    def _is_skipped_dependent(self, child: FailedChild, ended_badly: set[str | None]) -> bool:
        """Return whether a child was skipped, because a dependency failed or because it was to run only if one did."""
        edges = self.after.get(parent_batch_id(child.id) or child.id)
        return child.error_type == PARENT_ENDED and (
            edges is None or any(edge.on is On.FAILED or edge.job in ended_badly for edge in edges)
        )

    def expand_dependencies(self, ids: set[str]) -> set[str]:
        """Return the jobs and everything that had to complete before them."""
        found, waiting = set(ids), list(ids)
        while waiting:
            job_id = waiting.pop()
            edges = self.after.get(parent_batch_id(job_id) or job_id, ())
            before = {edge.job for edge in edges if edge.on is On.COMPLETED} - found
            found |= before
            waiting += before
        return found


def child_failed_error(child: FailedChild, result: JobResult) -> ChildFailed:
    """Return the error of a workflow whose child failed. Through nested workflows, it names the innermost cause."""
    cause = result.error
    is_nested = cause is not None and cause.type == ChildFailed.__name__
    message = cause.message if cause is not None and is_nested else f"{child.name}: {describe_outcome(result)}"
    error = ChildFailed(message, job_id=child.id, error_type=child.error_type, hint=get_hint(result))
    if cause is not None and cause.traceback:
        error.add_note(f"\nThe traceback of {child.name}:\n{cause.traceback.rstrip()}")
    return add_cause(error, result)
