"""Records the jobs submitted in a test and provides assertions on them."""

from __future__ import annotations

import datetime as dt
import math
from collections.abc import Callable, Iterator
from typing import Any, ParamSpec

import msgspec

from blixard.domain.clock import EPOCH
from blixard.domain.grants import Grants
from blixard.domain.job import NewJob
from blixard.domain.payload import Encoding, FunctionPayload, get_spec_encoding
from blixard.domain.rules.options import read_spec
from blixard.domain.spec import JobSpec
from blixard.domain.unique import Unique, UniquePolicy, UniqueScope
from blixard.domain.values.signatures import get_signature
from blixard.domain.values.typed_json import attach_types, find_types
from blixard.errors import InvalidRequest
from blixard.execution.backends.executor.calls import find_function
from blixard.execution.worker.bound_results import BoundArguments
from blixard.job.keywords import accept_keywords
from blixard.sdk.function import JobFunction
from blixard.sdk.options import JobOptions
from blixard.sdk.values import decode_arguments
from blixard.testing.clock import FakeClock

P = ParamSpec("P")
MAX_LISTED = 10


class Submission(msgspec.Struct, frozen=True, kw_only=True):
    """A submitted job. ``args`` and ``kwargs`` are the function's decoded arguments.

    ``options`` holds the effective options, except that ``input`` maps paths to digests and ``include`` is not set.
    """

    id: str
    function: str
    """The ``module:qualname`` from which a worker imports the function."""
    args: tuple[object, ...]
    kwargs: dict[str, object]
    options: JobOptions

    def __str__(self) -> str:
        arguments = [*map(repr, self.args), *(f"{name}={value!r}" for name, value in self.kwargs.items())]
        return f"{self.function.rpartition(':')[2]}({', '.join(arguments)})"


class Submissions:
    """The jobs that an app submitted during a test, in order. ``clock`` is the queue's fake clock."""

    def __init__(self, clock: FakeClock) -> None:
        self.clock = clock
        self.on_advance: Callable[[float], None] = clock.advance
        self._all: list[Submission] = []
        self._ids: set[str] = set()

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[Submission]:
        return iter(self._all)

    def __getitem__(self, index: int) -> Submission:
        return self._all[index]

    def __repr__(self) -> str:
        return f"<submissions: {', '.join(map(str, self._all)) or 'none'}>"

    def advance(self, duration: float | dt.timedelta) -> None:
        """Advance the clock by seconds or a timedelta. Under ``inline``, run each job at the time when it is due."""
        seconds = duration.total_seconds() if isinstance(duration, dt.timedelta) else duration
        if not 0 <= seconds < math.inf:
            raise InvalidRequest(f"duration must be finite and not negative, got {duration!r}", field="duration")
        self.on_advance(seconds)

    def of(self, function: JobFunction[..., Any]) -> list[Submission]:  # The return type is irrelevant.
        """Return the jobs of this function."""
        name = _function_name(function)
        return [submission for submission in self._all if submission.function == name]

    @accept_keywords
    def assert_submitted(self, function: JobFunction[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> Submission:
        """Return the first job of this function with these arguments; raise ``AssertionError`` if there is none.

        Arguments are compared as the function receives them, including its defaults.
        """
        template = function.template
        encoding = get_spec_encoding(template.options.encoding)
        call = decode_arguments(encoding, template.encode(args, kwargs), template.function)
        bound = _bind(function, *call)
        for submission in self.of(function):
            if _bind(function, submission.args, submission.kwargs) == bound:
                return submission
        expected = Submission(
            id="", function=_function_name(function), args=call[0], kwargs=call[1], options=JobOptions()
        )
        raise AssertionError(f"{expected} was not submitted; {self._summary()}")

    def assert_not_submitted(self, function: JobFunction[..., Any]) -> None:
        """Raise ``AssertionError`` if there is any job of this function."""
        if submission := self.of(function):
            raise AssertionError(f"{submission[0]} was submitted; {self._summary()}")

    def note(self, spec: JobSpec, payload: FunctionPayload, job: NewJob, job_id: str, arguments: bytes) -> None:
        """Record one submitted job."""
        self._ids.add(job_id)
        args, kwargs = _received_arguments(payload.encoding, payload.function, attach_types(arguments, job.types))
        options = _job_options(spec, payload, job)
        self._all.append(Submission(id=job_id, function=payload.function, args=args, kwargs=kwargs, options=options))

    def note_claimed(self, job_id: str, spec: JobSpec, arguments: bytes, job: NewJob | None = None) -> None:
        """Record a job that is about to run, if another job submitted it."""
        if job_id not in self._ids and isinstance(spec.payload, FunctionPayload):
            if arguments.startswith(b"{"):  # Record placeholders for other jobs' results, as a submission does.
                bound = msgspec.json.decode(arguments, type=BoundArguments)
                arguments = attach_types(bytes(bound.arguments), bound.types)
            self.note(spec, spec.payload, job or NewJob(), job_id, arguments)

    def _summary(self) -> str:
        if not self._all:
            return "nothing was submitted"
        shown = "\n".join(f"  {submission}" for submission in self._all[:MAX_LISTED])
        more = f"\n  and {len(self) - MAX_LISTED} more" if len(self) > MAX_LISTED else ""
        return f"submitted jobs:\n{shown}{more}"


def _received_arguments(
    encoding: Encoding, function: str, arguments: bytes
) -> tuple[tuple[object, ...], dict[str, object]]:
    """Return the arguments as the function receives them."""
    has_types = encoding is Encoding.TYPED or find_types(arguments) is not None
    return decode_arguments(encoding, arguments, find_function(function) if has_types else None)


def _function_name(function: JobFunction[..., Any]) -> str:
    return function.template.get_function_name()


def _bind(function: Callable[..., object], args: tuple[object, ...], kwargs: dict[str, object]) -> dict[str, object]:
    try:
        bound = get_signature(function).bind(*args, **kwargs)
    except TypeError:
        return {"args": args, "kwargs": kwargs}
    bound.apply_defaults()
    return dict(bound.arguments)


def _unique_scope(unique: Unique | None) -> str | float:
    if unique is None:
        return UniqueScope.ACTIVE.value
    return unique.scope.value if unique.seconds is None else unique.seconds


def _granted_paths(grants: Grants, paths: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(f"{path}:{grants.places[path]}" if path in grants.places else path for path in paths)


def _job_options(spec: JobSpec, payload: FunctionPayload, job: NewJob) -> JobOptions:
    values = {
        "name": spec.name,
        "env": spec.environment,
        "allow_read": _granted_paths(spec.grants, spec.grants.read),
        "allow_write": _granted_paths(spec.grants, spec.grants.write),
        "allow_net": spec.grants.hosts or spec.grants.network,
        "input": {item.path: item.digest for item in job.inputs},
        "encoding": payload.encoding,
        "priority": job.priority,
        "run_at": None if job.run_at is None else EPOCH + dt.timedelta(microseconds=job.run_at),
        "delay": job.delay,
        "after": job.after,
        "sequence": job.sequence,
        "unique_key": None if job.unique is None else job.unique.key,
        "unique_scope": _unique_scope(job.unique),
        "unique_policy": UniquePolicy.RETURN if job.unique is None else job.unique.policy,
    }
    return msgspec.structs.replace(JobOptions(), **read_spec(spec), **values)
