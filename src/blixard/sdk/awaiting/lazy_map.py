"""The iterators of a map inside a workflow. A generator would be mistaken for a generator job if it were returned."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterator
from typing import Generic, TypeVar, cast

from blixard.errors import InvalidRequest
from blixard.sdk.awaiting.value_reader import ValueReader
from blixard.sdk.connection import ActiveWorkflow, current_workflow
from blixard.sdk.mapping import MapSource, WorkflowMap

R = TypeVar("R")


def iter_results(reader: ValueReader[R], source: MapSource) -> Iterator[R]:
    workflow = current_workflow()
    return reader.read(source) if workflow is None else _MapIterator(workflow, reader, source)


def iter_results_async(reader: ValueReader[R], source: MapSource) -> AsyncIterator[R]:
    workflow = current_workflow()
    return reader.read_async(source) if workflow is None else _AsyncMapIterator(workflow, reader, source)


class LazyMap(Generic[R]):
    """A map that counts as unused until a result is requested."""

    def __init__(self, workflow: ActiveWorkflow, reader: ValueReader[R], source: MapSource) -> None:
        self._workflow = workflow
        self._source = source
        self._values = cast("Generator[R]", reader.read(source))
        if isinstance(source, WorkflowMap) and source.total:  # `zip([], f.map([]))` never reads the map.
            workflow.unused[self] = f"the map of {source.name}"

    def submit(self) -> None:
        if self._workflow.unused.pop(self, None):
            self._workflow.client.call(self._source.begin)

    def to_list(self) -> list[R]:
        """Wait for the remaining results."""
        return list(self._values)


class _MapIterator(LazyMap[R], Iterator[R]):
    def __next__(self) -> R:
        self._workflow.unused.pop(self, None)
        return next(self._values)

    def close(self) -> None:
        self._values.close()


class _AsyncMapIterator(LazyMap[R], AsyncIterator[R]):
    def __init__(self, workflow: ActiveWorkflow, reader: ValueReader[R], source: MapSource) -> None:
        super().__init__(workflow, reader, source)
        self._async_values = cast("AsyncGenerator[R]", reader.read_async(source))
        self._is_started = False

    async def __anext__(self) -> R:
        self._workflow.unused.pop(self, None)
        self._is_started = True
        return await anext(self._async_values)

    async def aclose(self) -> None:
        await self._async_values.aclose()

    def to_list(self) -> list[R]:
        if self._is_started:  # Its event loop has ended.
            raise InvalidRequest("a partly read map_async() cannot be returned", hint="return a list of its results")
        return super().to_list()
