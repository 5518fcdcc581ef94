"""The base class of job handles and batches, which other jobs can depend on."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Self

from blixard.domain.dependency import Dependency, On
from blixard.domain.payload import Encoding, get_spec_encoding
from blixard.errors import InvalidRequest


class Parent(ABC):
    """A job, or a batch of jobs, that another job can depend on."""

    id: str
    is_many = False
    """Whether the result is a list with one item per job."""
    function: Callable[..., object] | None
    """The job's function, if it is known."""
    _encoding: Encoding | None

    @property
    def encoding(self) -> Encoding:
        """The encoding of the result, or of each result of a batch."""
        return self._encoding or Encoding.TYPED

    @property
    def spec_encoding(self) -> Encoding:
        return get_spec_encoding(self._encoding)

    @property
    @abstractmethod
    def later(self) -> object:
        """The same object, typed as its result."""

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
