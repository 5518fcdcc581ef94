"""Coordinates the concurrent agent runs, steps and waits of one attempt."""

from __future__ import annotations

import asyncio
import secrets
import time
import weakref
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, NamedTuple, TypeVar  # Step results are arbitrary JSON.

import msgspec

from blixard.domain.rules.limits import MAX_NAME_LENGTH
from blixard.domain.values.json_text import require_json
from blixard.job.callers import OWN_CALLER, record_own_caller
from blixard.job.context import JobContext
from blixard.job.current import current_job
from blixard.job.fingerprints import Fingerprint
from blixard.job.steps import JobSuspended
from blixard.pydantic_ai.runs import Callers, Run
from blixard.sdk.connection import current_workflow

T = TypeVar("T")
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
    """The adapter's state for one attempt. It must not refer to the job's context, which keeps it alive."""

    def __init__(self) -> None:
        self.active_runs = 0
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
        run = Run(has_default_id=run_id in self.default_run_ids)
        if not run.has_default_id:  # Claimed for the whole job, because it is also the run's key in self.runs.
            self._scope.callers.claim((agent, run_id), run, f"two runs of {agent!r} with the run_id {run_id!r}")
        self.runs[agent, run_id] = run
        return run

    async def identify_run(self, agent: str, run_id: str | None, list_prompts: Callable[[], object]) -> str:
        """Return a key that the run has in every attempt. Raises ``AmbiguousRun``.

        Its first step stores the key under the agent, the prompts and an explicit ``run_id``.
        """
        run = self.runs.get((agent, run_id)) or self.add_run(agent, run_id)
        if run.key is None:
            scope = _STEP_SCOPE.get(self._scope)
            explicit_id = None if run.has_default_id else run_id
            identity = Fingerprint((scope.key, agent, list_prompts(), explicit_id)).digest
            scope.callers.claim(identity, run, f"two runs of {agent!r} with the same prompts")
            key = await self._draw_key(_make_name(f"{agent}: start", f" [{identity[:12]}]"), identity, run)
            run.key = run.key or key
        return run.key

    async def _draw_key(self, name: str, identity: str, run: Run) -> str:
        """Run a run's first step. It counts as its caller's, although Pydantic AI starts a task for it."""

        async def draw() -> str:
            return secrets.token_hex(16)

        token = record_own_caller() if run.is_own else OWN_CALLER.set(OWN_CALLER.get())
        try:
            key: str = await self._step(name, identity, draw, retries=0)
        finally:
            OWN_CALLER.reset(token)
        return key

    async def step(self, label: str, key: object, body: Callable[[], Awaitable[object]], retries: int = 0) -> Any:
        """Run a step that only an equal ``key`` can replay. Stored histories have a digest of it in the name."""
        return await self._step(_make_name(label, f" [{Fingerprint(key).digest[:6]}]"), key, body, retries=retries)

    async def _step(self, name: str, key: object, body: Callable[[], Awaitable[object]], *, retries: int) -> Any:
        if self._suspension is not None:  # asyncio.gather leaves the other tasks running.
            raise JobSuspended(*self._suspension)

        async def run(_key: object) -> object:
            token = _STEP_SCOPE.set(_Scope(key, Callers()))
            try:
                # The adapter restores the types itself, and workers of release 0.9 can replay only plain JSON.
                return msgspec.json.decode(require_json(await body(), f"the result of step {name!r}"))
            finally:
                _STEP_SCOPE.reset(token)

        options = current_job().step_options(retries=retries)
        self._running_steps += 1
        try:
            return await options.step_async(name, run, key)
        finally:
            self._running_steps -= 1
            self._last_step_at = time.monotonic()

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
                if idle >= (POLL_SECONDS if self._waiting_runs >= self.active_runs else IDLE_SECONDS):
                    return
        finally:
            self._waiting_runs -= 1


def _make_name(label: str, suffix: str = "") -> str:
    printable = "".join(character if character.isprintable() else " " for character in label)
    return printable[: MAX_NAME_LENGTH - len(suffix)] + suffix
