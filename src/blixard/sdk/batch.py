"""``Batch``, a reference to a set of jobs that were submitted together."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import Generic, Literal, TypeVar, cast, overload

from blixard.errors import BlixardError
from blixard.protocol.jobs import BatchView
from blixard.sdk.awaiting.lazy_map import iter_results, iter_results_async
from blixard.sdk.awaiting.value_reader import ValueReader
from blixard.sdk.connection import current_workflow
from blixard.sdk.mapping import StoredBatch
from blixard.sdk.parent import Parent
from blixard.sdk.template import JobTemplate

R = TypeVar("R")


class Batch(Parent, Generic[R]):
    """The jobs submitted by ``f.submit_batch``. Save its ``id`` to recreate it later with ``f.batch(id)``.

    Pass a batch in another job's ``after`` option to run that job once all of the batch's jobs have completed, or use
    ``when`` to choose another condition.
    """

    is_many = True

    def __init__(self, template: JobTemplate, batch_id: str) -> None:
        self._template = template
        self._encoding = template.options.encoding
        self.function = template.function
        self.id = batch_id

    @property
    def later(self) -> list[R]:
        """The batch, typed as the list of its results. A job that takes it as an argument waits for all of them."""
        return cast("list[R]", self)

    def hold_place(self) -> object:
        """Return a list with a placeholder for each result."""
        workflow = current_workflow()
        return [None] * (self.progress().total if workflow is None else workflow.count_jobs(self.id))

    def __repr__(self) -> str:
        return f"<batch {self.id}>"

    def progress(self) -> BatchView:
        """Return the number of jobs in each state. Raises ``BatchNotFound``."""
        return self._template.connection.client.batch(self.id)

    def done(self) -> bool:
        """Return whether all jobs have finished, successfully or not."""
        return self.progress().done

    def cancel(self) -> int:
        """Cancel all unfinished jobs and return how many were cancelled."""
        return self._template.connection.client.cancel_batch(self.id)

    @overload
    def results(
        self, *, ordered: bool = False, return_exceptions: Literal[False] = False, timeout: float | None = None
    ) -> Iterator[R]: ...
    @overload
    def results(
        self, *, ordered: bool = False, return_exceptions: bool, timeout: float | None = None
    ) -> Iterator[R | BlixardError]: ...
    def results(
        self, *, ordered: bool = False, return_exceptions: bool = False, timeout: float | None = None
    ) -> Iterator[R | BlixardError]:
        """Yield the results in completion order, or in input order if ``ordered`` is true.

        The first failed call raises its error, unless ``return_exceptions`` is true, in which case errors are yielded
        in place of results. Results can be read repeatedly, including from other processes. Raises ``WaitTimedOut``
        after a total of ``timeout`` seconds, without cancelling the jobs.
        """
        reader = self._make_reader(ordered=ordered, return_exceptions=return_exceptions, timeout=timeout)
        return iter_results(reader, StoredBatch(self._template, self.id))

    @overload
    def results_async(
        self, *, ordered: bool = False, return_exceptions: Literal[False] = False, timeout: float | None = None
    ) -> AsyncIterator[R]: ...
    @overload
    def results_async(
        self, *, ordered: bool = False, return_exceptions: bool, timeout: float | None = None
    ) -> AsyncIterator[R | BlixardError]: ...
    def results_async(
        self,
        *,
        ordered: bool = False,
        return_exceptions: bool = False,
        timeout: float | None = None,
    ) -> AsyncIterator[R | BlixardError]:
        """Asynchronous version of ``results``, for use with ``async for``."""
        reader = self._make_reader(ordered=ordered, return_exceptions=return_exceptions, timeout=timeout)
        return iter_results_async(reader, StoredBatch(self._template, self.id))

    def _make_reader(self, *, ordered: bool, return_exceptions: bool, timeout: float | None) -> ValueReader[R]:
        return ValueReader(self._template, ordered=ordered, return_exceptions=return_exceptions, timeout=timeout)
