"""Coordinates the concurrent agent runs, steps and waits of one attempt."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
import weakref
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from typing import Any, NamedTuple, TypeVar  # Step results are arbitrary JSON.

import msgspec

from blixard.agents.runs import Callers, Run
from blixard.domain.rules.limits import MAX_NAME_LENGTH
from blixard.domain.step import check_step_value
from blixard.domain.values.json_text import require_json
from blixard.errors import LimitExceeded
from blixard.job.advice import mark_permanent
from blixard.job.callers import OWN_CALLER, record_own_caller
from blixard.job.context import JobContext
from blixard.job.current import current_job
from blixard.job.fingerprints import Fingerprint
from blixard.job.steps import JobSuspended
from blixard.sdk.connection import current_workflow

T = TypeVar("T")
Body = Callable[[], Awaitable[object]]
POLL_SECONDS = 0.05
"""Polling works across event loops, of which a job that calls ``run_sync`` in threads has several."""
IDLE_SECONDS = 2.0
"""How long a suspension waits for the next step of another run, which may itself be waiting for this one."""
_ATTEMPTS: weakref.WeakKeyDictionary[JobContext, Attempt] = weakref.WeakKeyDictionary()


def get_attempt() -> Attempt:
    return _ATTEMPTS.setdefault(current_job(), Attempt())


class _Scope(NamedTuple):
    """The job, or one execution of an agent's step, in which other agents may run."""

    key: object
    callers: Callers


_STEP_SCOPE: ContextVar[_Scope] = ContextVar("blixard scope of the enclosing agent step")


class Attempt:
    """The adapters' state for one attempt. It must not refer to the job's context, which keeps it alive."""

    def __init__(self) -> None:
        self._active_runs = 0
        self.counts: Counter[object] = Counter()
        self.default_run_ids: set[str] = set()
        """The ids that the caller has not chosen. They follow the order in which runs start, so they identify none."""
        self.runs: dict[tuple[str, str | None], Run] = {}
        """The latest run with each agent's name and ``run_id``."""
        self._scope = _Scope(None, Callers())
        self._running_steps = 0
        self._waiting_runs = 0
        self._last_step_at = 0.0
        self._suspension: tuple[object, ...] | None = None
        """The arguments of ``JobSuspended``, once it has been raised."""

    def add_run(self, agent: str, run_id: str | None) -> Run:
        """Register a run that the current task starts. Raises ``AmbiguousRun``."""
        run = Run(has_default_id=run_id is None or run_id in self.default_run_ids)
        if not run.has_default_id:  # Claimed for the whole job, because it is also the run's key in self.runs.
            self._scope.callers.claim((agent, run_id), run, f"two runs of {agent!r} with the run_id {run_id!r}")
        self.runs[agent, run_id] = run
        return run

    async def identify_run(
        self,
        agent: str,
        run_id: str | None,
        list_prompts: Callable[[], object],
        run: Run | None = None,
        *,
        is_async: bool = True,
    ) -> str:
        """Return a key that the run has in every attempt. Raises ``AmbiguousRun``.

        Its first step stores the key under the agent, the prompts and an explicit ``run_id``. Without
        ``is_async``, the coroutine blocks instead of yielding.
        """
        run = run or self.runs.get((agent, run_id)) or self.add_run(agent, run_id)
        if run.key is None:
            scope = _STEP_SCOPE.get(self._scope)
            explicit_id = None if run.has_default_id else run_id
            identity = Fingerprint((scope.key, agent, list_prompts(), explicit_id)).digest
            scope.callers.claim(identity, run, f"two runs of {agent!r} with the same prompts")
            name = _make_name(f"{agent}: start", f" [{identity[:12]}]")
            key = await self._draw_key(name, identity, run) if is_async else current_job().step(name, _draw, identity)
            run.key = run.key or key
        return run.key

    async def _draw_key(self, name: str, identity: str, run: Run) -> str:
        """Run a run's first step. It counts as its caller's, although a framework may start a task for it."""

        async def draw() -> str:
            return _draw(identity)

        token = record_own_caller() if run.is_own else OWN_CALLER.set(OWN_CALLER.get())
        try:
            key: str = await self._step(name, identity, draw, retries=0)
        finally:
            OWN_CALLER.reset(token)
        return key

    async def step(self, label: str, key: object, body: Body, retries: int = 0) -> Any:
        """Run a step that only an equal ``key`` can replay. Stored histories have a digest of it in the name."""
        return await self._step(_make_name(label, _describe_key(key)), key, body, retries=retries)

    async def _step(self, name: str, key: object, body: Body, *, retries: int) -> Any:
        if self._suspension is not None:  # asyncio.gather leaves the other tasks running.
            raise JobSuspended(*self._suspension)

        async def run(_key: object) -> object:
            token = _STEP_SCOPE.set(_Scope(key, Callers()))
            try:
                # The adapter restores the types itself.
                return to_plain(await body(), name)
            finally:
                _STEP_SCOPE.reset(token)

        options = current_job().step_options(retries=retries)
        with self.busy():
            return await options.step_async(name, run, key)

    @contextlib.contextmanager
    def busy(self) -> Iterator[None]:
        """Delay a suspension until this work has ended, as for a step."""
        self._running_steps += 1
        try:
            yield
        finally:
            self._running_steps -= 1
            self._last_step_at = time.monotonic()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Count an agent's run, whose next step a suspension awaits for a while."""
        self._active_runs += 1
        try:
            yield
        finally:
            self._active_runs -= 1

    async def wait(self, wait: Callable[[], Awaitable[T]]) -> T:
        """Await a durable sleep or signal. If that suspends an ordinary job, let the other steps finish first."""
        if current_workflow() is not None:
            return await wait()
        try:
            return await wait()
        except JobSuspended as suspension:
            await self._drain()
            self._suspension = suspension.args
            raise

    async def _drain(self) -> None:
        """Return once no step is running, and every other run has ended, is waiting too, or is idle."""
        self._waiting_runs += 1
        try:
            while self._suspension is None:
                await asyncio.sleep(POLL_SECONDS)
                idle = 0 if self._running_steps else time.monotonic() - self._last_step_at
                if idle >= (POLL_SECONDS if self._waiting_runs >= self._active_runs else IDLE_SECONDS):
                    return
        finally:
            self._waiting_runs -= 1


def _draw(_identity: str) -> str:
    return secrets.token_hex(16)


def to_plain(result: object, name: str) -> object:
    """Return a step's result as plain JSON. One that is too large fails the job without retries."""
    data = require_json(result, f"the result of step {name!r}")
    try:
        check_step_value(len(data))
    except LimitExceeded as error:
        too_large = LimitExceeded(f"{name}: {error.message}", field=error.field, hint=error.hint)
        mark_permanent(too_large)  # A retry would pay for the same result again.
        raise too_large from None
    return msgspec.json.decode(data)


def make_step_name(label: str, key: object = None) -> str:
    """Return a valid name for a step. It ends in a digest of ``key``, unless that is None."""
    return _make_name(label, "" if key is None else _describe_key(key))


def _describe_key(key: object) -> str:
    return f" [{Fingerprint(key).digest[:6]}]"


def _make_name(label: str, suffix: str = "") -> str:
    printable = "".join(character if character.isprintable() else " " for character in label)
    return printable[: MAX_NAME_LENGTH - len(suffix)] + suffix
