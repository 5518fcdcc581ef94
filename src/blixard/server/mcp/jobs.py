"""Job queue tools for agents, for work that outlives a chat.

An agent can access only jobs submitted by agents of the same project and, on a multi-user server, with the same token.
"""

from __future__ import annotations

import codecs
import contextlib
import datetime as dt
import tempfile
import time
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Annotated, TypeVar

import msgspec

from blixard.client.results import describe_outcome
from blixard.domain.dependency import Dependency
from blixard.domain.identifiers.ids import check_id
from blixard.domain.job import NewJob
from blixard.domain.outcome import KEEP_FILES_HINT
from blixard.domain.payload import CommandPayload, ScriptPayload
from blixard.domain.retry import RetryPolicy
from blixard.domain.sequence import check_sequence
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import TERMINAL, UNFINISHED, JobState, StateWord
from blixard.errors import BlixardError, InvalidRequest, JobNotFound, LimitExceeded
from blixard.protocol.jobs import JobFilter, JobView
from blixard.sdk.connection import AppConnection
from blixard.sdk.sandbox_requests import SHELL
from blixard.server.mcp.job_files import deliver_artifacts, upload_input
from blixard.server.mcp.messages import ToolCall
from blixard.server.mcp.sandbox_files import SandboxFiles
from blixard.server.mcp.text import describe_groups, join_paths, truncate
lazy from blixard.client.async_client import AsyncClient
lazy from blixard.client.blocking import Client

T = TypeVar("T")
TAG = "agent"
"""Tag on every agent job. A second tag identifies the project."""
SANDBOX_TAG = "mcp.sandbox="
"""Prefix of the tag that names the sandbox for a job's artifacts, unless it is the project's."""
MAX_UNFINISHED = 100
"""Maximum number of unfinished agent jobs per project."""
MAX_LISTED = 50
MAX_KNOWN = 1_000
"""Number of jobs and programs whose read position is remembered. Older ones are reread from the start."""
POLL_SECONDS = 1.0
"""Interval at which a waiting call checks for cancellation."""


class SubmitJob(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Submit a shell command or Python code as a durable job, for work that may outlive this chat.

    It runs in a fresh sandbox, without your files and installed packages; for long work that needs them, use
    run_command. Write results to out/: `wait` returns its output and copies its new files to your sandbox.
    """

    command: Annotated[
        str | None, msgspec.Meta(description="Shell command, run with /bin/sh. Pass either this or `code`.")
    ] = None
    code: Annotated[str | None, msgspec.Meta(description="A Python program.")] = None
    files: Annotated[
        list[str], msgspec.Meta(description="Sandbox files or directories for the job to read, at the same paths.")
    ] = []
    sandbox: Annotated[
        str | None, msgspec.Meta(description="Sandbox for `files` and results. Default: the project's.")
    ] = None
    after: Annotated[list[str], msgspec.Meta(description="Ids of jobs that must complete first.")] = []
    sequence: Annotated[str | None, msgspec.Meta(description="Jobs with this key run one at a time, in order.")] = None
    name: Annotated[str, msgspec.Meta(description="Display name of the job.")] = "agent"
    retries: Annotated[int, msgspec.Meta(description="Number of retries after a failure.", ge=0)] = 0
    timeout: Annotated[float | None, msgspec.Meta(description="Time limit per attempt, in seconds.")] = None
    delay: Annotated[float | None, msgspec.Meta(description="Seconds to wait before starting.")] = None


class ListJobs(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """List the newest jobs that agents have submitted for this project, with their states."""

    state: Annotated[StateWord | None, msgspec.Meta(description="List only jobs in this state.")] = None


class CancelJob(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Cancel a waiting or running job."""

    id: str


class ExplainJob(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Explain why a job is not running, or how it finished."""

    id: str


class JobTools:
    """The job tools. Each returns a list of texts for the agent.

    ``allowed`` holds the permissions of submitted jobs, and ``open_files`` returns the files of a named sandbox.
    """

    def __init__(
        self, client: Client, allowed: JobSpec, open_files: Callable[[str | None, ToolCall], SandboxFiles], project: str
    ) -> None:
        """Only agents with the same ``project`` can access each other's jobs."""
        self._tag = f"{TAG}.{project}"
        self._client = client
        self._allowed = allowed
        self._open_files = open_files
        self._positions: dict[str, tuple[int, int]] = {}
        """The attempt and offset up to which each job's output has been read."""
        self._partial: dict[str, bytes] = {}
        """The incomplete UTF-8 sequence at the end of each job's output so far."""

    def submit(self, request: SubmitJob, call: ToolCall) -> list[str]:
        unfinished = self._client.jobs(JobFilter(tag=self._tag, states=UNFINISHED), limit=MAX_UNFINISHED).jobs
        if len(unfinished) >= MAX_UNFINISHED:
            raise LimitExceeded(
                f"this project has reached its limit of {MAX_UNFINISHED} unfinished jobs",
                hint="wait for some to finish, or cancel them",
            )
        if (request.command is None) == (request.code is None):
            raise InvalidRequest(
                "pass either command or code", hint="use command for a shell command, or code for Python"
            )
        for before in request.after:
            self._get_own_job(before)
        sequence = None
        if request.sequence is not None:
            check_sequence(request.sequence)
            sequence = f"{self._tag}:{request.sequence}"  # An agent must not hold up the jobs of others.
        sandbox_tags = [SANDBOX_TAG + check_id(request.sandbox, field="sandbox")] if request.sandbox else []
        spec = msgspec.structs.replace(
            self._allowed,
            name=request.name,
            payload=self._pack(request.code)
            if request.command is None
            else CommandPayload(argv=(*SHELL, request.command)),
            retry=RetryPolicy(retries=request.retries),
            timeout=request.timeout,
            tags=(TAG, self._tag, *sandbox_tags, *self._allowed.tags),
        )
        skipped: list[str] = []
        inputs = tuple(
            upload_input(self._client, self._open_files(request.sandbox, call), path, skipped)
            for path in dict.fromkeys(request.files)
        )
        after = tuple(Dependency(job=before) for before in dict.fromkeys(request.after))
        job_id = self._client.submit(spec, NewJob(delay=request.delay, inputs=inputs, after=after, sequence=sequence))

        async def keep_waiting(client: AsyncClient) -> None:
            """Wait for the job, because in embedded mode jobs run only while a client is waiting."""
            with contextlib.suppress(BlixardError):
                await client.result(job_id)

        self._client.start(keep_waiting)
        summary = f"{job_id} was submitted and runs in the background. Call `wait` with this id for its output."
        return ["\n".join([summary, *describe_groups({"Skipped hidden files and links": skipped})])]

    def _pack(self, code: str | None) -> ScriptPayload:
        """Bundle the code as a script payload, in the same way as for a user's job."""
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory) / "agent.py"
            path.write_text(code or "", "utf-8")
            script = AppConnection("agent", {}, self._client).bundler.bundle_script(str(path))
        self._client.put_blob(script.bundle.archive)
        return ScriptPayload(path=script.path, bundle=script.bundle.digest)

    def jobs(self, request: ListJobs) -> list[str]:
        states = () if request.state is None else request.state.states
        listed = self._client.jobs(JobFilter(tag=self._tag, states=states), limit=MAX_LISTED + 1).jobs
        lines = [f"{job.id}\t{job.state}\t{job.name}" for job in listed[:MAX_LISTED] if self._is_visible(job)]
        if len(listed) > MAX_LISTED:
            lines.append("[older jobs omitted]")
        return ["\n".join(lines) or "No jobs."]

    def cancel(self, job_id: str) -> list[str]:
        self._client.cancel(self._get_own_job(job_id).id)
        return [f"{job_id} is cancelled."]

    def explain(self, job_id: str) -> list[str]:
        return [self._client.why(self._get_own_job(job_id).id).summary]

    def created_at(self, job_id: str) -> dt.datetime:
        return self._get_own_job(job_id).created_at

    def wait(self, job_id: str, seconds: float, call: ToolCall) -> list[str]:
        """Wait up to ``seconds`` for a job to finish, and return its new output and status.

        If the call is a task, cancelling it cancels the job.
        """
        self._get_own_job(job_id)

        def stop() -> None:
            with contextlib.suppress(BlixardError):  # the job has already finished
                if call.is_task:
                    self._client.cancel(job_id)

        call.stop = stop
        deadline, output = time.monotonic() + seconds, self._partial.pop(job_id, b"")
        while True:
            output += self._read(job_id)
            job_view = self._get_own_job(job_id)
            if job_view.state in TERMINAL:
                output += self._read(job_id)
                end_text = (
                    "the job completed" if job_view.state is JobState.COMPLETED else self._describe_outcome(job_id)
                )
                text = truncate(output.decode(errors="replace"))
                notes = "".join(f"[{line}]\n" for line in self._deliver(job_view, call))
                separator = "\n" if notes and text and not text.endswith("\n") else ""
                return [text + separator + notes, end_text]
            if call.cancelled.is_set() or time.monotonic() >= deadline:
                text, consumed = codecs.utf_8_decode(output, "replace", False)
                lru_put(self._partial, job_id, output[consumed:])
                return [
                    truncate(text),
                    f"The job is {job_view.state}. Call `wait` again, or `explain_job` for details.",
                ]
            self._client.wait([job_id], wait=min(POLL_SECONDS, max(deadline - time.monotonic(), 0.0)))

    def _deliver(self, job: JobView, call: ToolCall) -> list[str]:
        """Copy a finished job's artifacts into its sandbox, and return the lines of a report."""
        listed = self._client.artifacts(job.id)
        if not listed.artifacts:
            return []
        sandbox = next((tag.removeprefix(SANDBOX_TAG) for tag in job.tags if tag.startswith(SANDBOX_TAG)), None)
        directory = job.id if listed.attempt == 1 else f"{job.id}-{listed.attempt}"
        try:
            return deliver_artifacts(self._client, self._open_files(sandbox, call), listed.artifacts, directory)
        except BlixardError as error:  # The job's output is returned only once, so it must not be lost.
            names = join_paths([artifact.name for artifact in listed.artifacts])
            return [f"The job's files ({names}) were not copied: {error}. Another `wait` tries again."]

    def _describe_outcome(self, job_id: str) -> str:
        return describe_outcome(self._client.result(job_id, timeout=POLL_SECONDS))

    def _read(self, job_id: str) -> bytes:
        """Return the output since the last call. A new attempt is read from its start."""
        attempt, offset = self._positions.get(job_id, (0, 0))
        output = b""
        while True:
            page = self._client.logs(job_id, offset=offset)
            if page.attempt != attempt:
                attempt, offset = page.attempt, 0
                page = self._client.logs(job_id, attempt=attempt or None)
                if attempt > 1:
                    output += f"\n[Attempt {attempt}: the job started over.]\n".encode()
            output += b"".join(entry.data for entry in page.entries)
            offset = page.offset
            lru_put(self._positions, job_id, (attempt, offset))
            if not page.entries:
                # The worker's advice names a command that an agent cannot run.
                return output.replace(KEEP_FILES_HINT.encode(), b"write files to out/ and get them with `wait`")

    def _get_own_job(self, job_id: str) -> JobView:
        job_view = self._client.job(job_id)
        # Jobs from before 0.3 have no project tag.
        has_project = any(tag.startswith(f"{TAG}.") for tag in job_view.tags)
        if TAG not in job_view.tags or (has_project and self._tag not in job_view.tags):
            raise JobNotFound(job_id)
        if not self._is_visible(job_view):
            raise JobNotFound(job_id)
        return job_view

    def _is_visible(self, job: JobView) -> bool:
        """Return whether the job was submitted with this agent's token or without a token."""
        return job.actor is None or job.actor == self._name

    @cached_property
    def _name(self) -> str:
        return self._client.whoami().name


def lru_put(known: dict[str, T], name: str, value: T) -> None:
    """Store a value in an LRU cache of ``MAX_KNOWN`` entries. Thread-safe."""
    known.pop(name, None)
    known[name] = value
    for old in list(known)[:-MAX_KNOWN]:
        known.pop(old, None)
