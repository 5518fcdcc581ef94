"""Group failed jobs into problems by name, error type and message pattern."""

from __future__ import annotations

from blixard.core.storage.repositories.job_problems import JobProblemRepository, UngroupedFailure
from blixard.core.storage.slices import in_turns, take_steps
from blixard.domain.clock import Clock
from blixard.domain.rules.job_problem import INTERPRETERS, KnownProblems, ProblemKey, find_first_line, normalize_message

BATCH_SIZE = 1_000
MAX_STEPS = 10
"""Maximum steps per pass, so that other passes are not starved. An upgraded store may have a large backlog."""
RESOLVED_RETENTION_SECONDS = 7 * 24 * 3600.0
"""How long a problem with no failed jobs is retained, preserving when it was first seen and whether it is ignored."""


class ProblemFinder:
    def __init__(self, problems: JobProblemRepository, clock: Clock) -> None:
        self._problems = problems
        self._clock = clock

    async def run_once(self) -> dict[str, int]:
        """Assign ungrouped failures to problems and return their count."""
        grouped = 0
        for _ in take_steps(self._clock, MAX_STEPS):
            failures = await self._problems.list_ungrouped(BATCH_SIZE)
            if failures:
                await self._group(failures)
            grouped += len(failures)
            if len(failures) < BATCH_SIZE:
                break
        return {"failures_grouped": grouped}

    async def catch_up(self) -> None:
        """Run up to ``MAX_STEPS`` passes, for a caller that is about to list the problems."""
        for _ in range(MAX_STEPS):
            counts = await self.run_once()
            if counts["failures_grouped"] < BATCH_SIZE:
                break

    async def _group(self, failures: list[UngroupedFailure]) -> None:
        known = KnownProblems(await self._problems.list_keys({failure.namespace for failure in failures}))
        groups: dict[ProblemKey, tuple[str, list[UngroupedFailure]]] = {}
        hidden = [failure for failure in failures if failure.is_hidden]
        # Failures are ordered by finish time, so the last message is the newest.
        async for failure in in_turns(failure for failure in failures if not failure.is_hidden):
            line = _summarize_error(failure)
            key = known.register(
                ProblemKey(failure.namespace, failure.name, failure.error_type, normalize_message(line))
            )
            members = groups.get(key, ("", []))[1]
            members.append(failure)
            groups[key] = line, members
        await self._problems.group(groups, hidden)

    async def prune(self) -> dict[str, int]:
        """Delete problems that have had no failed jobs for ``RESOLVED_RETENTION_SECONDS``, and return their count."""
        now = self._clock.now()
        return {"problems": await self._problems.delete_resolved(now - int(RESOLVED_RETENTION_SECONDS * 1e6), now)}

    async def erase(self) -> dict[str, int]:
        """Delete the empty problems, unless they are ignored, and return their count.

        Ignored ones only lose their examples. Each of the rest gets the example of its newest job.
        """
        removed = await self._problems.erase(self._clock.now())
        await self._problems.clear_examples_of_empty()
        after = 0
        while examples := await self._problems.list_examples(after, BATCH_SIZE):
            summaries = [(example, _summarize_error(example.newest)) for example in examples]
            if changes := [(example, line) for example, line in summaries if line != example.message]:
                await self._problems.replace_examples(changes)
            after = examples[-1].problem
        return {"problems": removed}


def _summarize_error(failure: UngroupedFailure) -> str:
    """Return a one-line error summary. For interpreters such as ``sh``, include the program that they ran."""
    line = find_first_line(failure.message)
    if failure.program and failure.name in INTERPRETERS:
        return find_first_line(f"exit code {failure.exit_code}: {failure.program.strip()}")
    is_unknown = not line and not failure.error_type
    return f"exit code {failure.exit_code}" if is_unknown and failure.exit_code is not None else line
