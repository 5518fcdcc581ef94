"""The base class of job handles and batches, which other jobs can depend on."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Self

from blixard.domain.dependency import Dependency, On
from blixard.domain.payload import Encoding
from blixard.errors import InvalidRequest

if TYPE_CHECKING:
    from blixard.domain.values.converters import Converter


class Parent(ABC):
    """A job, or a batch of jobs, that another job can depend on."""

    id: str
    is_many = False
    """Whether the result is a list with one item per job."""

    @property
    @abstractmethod
    def encoding(self) -> Encoding:
        """The encoding of the result, or of each result of a batch."""

    @property
    def result_type(self) -> Converter | None:
        """The converter for the result, or for each result of a batch, with ``encoding="typed"``; None if unknown."""
        return None

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def hold_place(self) -> object:
        """Return the placeholder that represents the result in another job's arguments."""
        return None

    def when(self, on: str) -> Dependency:
        """Return a dependency to pass as another job's ``after`` option.

        ``on`` is the condition to wait for: ``completed``, ``failed`` (with no retries left) or ``ended`` (any
        outcome).
        """
        if on not in set(On):
            raise InvalidRequest(f"invalid condition {on!r}", field="on", hint=f"choose from {', '.join(On)}")
        return Dependency(job=self.id, on=On(on))
