"""What an agent is told of a job that goes on, and whose jobs it reaches."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from blixard import App
from blixard.domain.outcome import NotKept
from blixard.domain.payload import CommandPayload
from blixard.domain.spec import JobSpec
from blixard.domain.state_machine import JobState
from blixard.errors import JobNotFound
from blixard.server.mcp import job_files, jobs
from blixard.server.mcp.jobs import TAG, JobTools, SubmitJob
from blixard.server.mcp.limits import AgentLimits
from blixard.server.mcp.messages import ToolCall
from blixard.server.mcp.tools import Toolset
from blixard.testing import submitted
from tests.unit.server.mcp.local_sandbox import LocalFiles, read_tree
from tests.waiting import PATIENCE, until


class ClientOfOneJob:
    """Its job has written ``written`` so far, and runs."""

    written = b""
    tags = (TAG,)
    actor = None
    attempt = 1
    why = cancel = None  # nobody gets so far

    def job(self, job_id: str) -> SimpleNamespace:
        return SimpleNamespace(id=job_id, tags=self.tags, actor=self.actor, state=JobState.IN_PROGRESS)

    def logs(self, job_id: str, *, attempt: int | None = None, offset: int = 0) -> SimpleNamespace:
        del job_id, attempt
        data = self.written[offset:]
        entries = [SimpleNamespace(data=data)] if data else []
        return SimpleNamespace(attempt=self.attempt, entries=entries, offset=len(self.written))


def test_a_character_of_which_a_part_is_written_is_told_with_the_next_answer() -> None:
    client = ClientOfOneJob()
    tools = JobTools(client, None, None, "project")
    told = []
    for written in (b"a\xe2\x82", b"a\xe2\x82\xac"):
        client.written = written
        told.append(tools.wait("job_1", 0.0, ToolCall(lambda _: None, 0.0))[0])
    assert told == ["a", "\u20ac"]


def test_sequences_belong_to_the_project():
    app = App("agents")
    allowed = JobSpec(name="agent", payload=CommandPayload(argv=("true",)))
    with submitted(app):
        for project in ("one", "one", "two"):
            tools = JobTools(app.client, allowed, None, project)
            tools.submit(SubmitJob(command="true", sequence="build"), ToolCall(lambda _: None, 0.0))
        found = [(job.sequence, job.state) for job in reversed(app.client.jobs().jobs)]
    assert found == [("agent.one:build", "pending"), ("agent.one:build", "blocked"), ("agent.two:build", "pending")]


def test_a_stop_gets_the_same_answer_if_the_waiting_call_ends_at_once(tmp_path, monkeypatch):
    app = App("agents")
    limits = AgentLimits(spec=JobSpec(name="agent", payload=CommandPayload(argv=("true",))))
    with submitted(app), ThreadPoolExecutor(1) as threads:
        tools = Toolset(app.client, limits, tmp_path, data_dir=tmp_path)
        tools.call("submit_job", {"command": "true"}, ToolCall(lambda _: None, 0.0))
        (job,) = app.client.jobs().jobs
        first = ToolCall(lambda _: None, PATIENCE)
        waiting = threads.submit(tools.call, "wait", {"id": job.id}, first)
        until(lambda: first.subject, "the first call waits")
        cancel = tools._jobs.cancel
        monkeypatch.setattr(tools._jobs, "cancel", lambda name: (cancel(name), waiting.result()))
        answer = tools.call("wait", {"id": job.id, "stop": True}, ToolCall(lambda _: None, PATIENCE))
    assert "told to stop" in answer[0]["text"]
    assert "cancelled" in waiting.result()[-1]["text"]


def test_only_the_newest_jobs_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "MAX_KNOWN", 2)
    client = ClientOfOneJob()
    client.written = b"a\xe2"
    tools = JobTools(client, None, None, "project")
    for number in (1, 2, 1, 3):
        tools.wait(f"job_{number}", 0.0, ToolCall(lambda _: None, 0.0))
    assert list(tools._positions) == list(tools._partial) == ["job_1", "job_3"]


@pytest.mark.parametrize(
    ("tags", "actor"),
    [
        ((TAG, f"{TAG}.other"), None),
        ((f"{TAG}.project",), None),
        (("mine",), None),
        ((), None),
        ((TAG, f"{TAG}.project"), "bob"),
    ],
)
def test_jobs_of_users_and_of_other_agents_are_not_found(tags: tuple[str, ...], actor: str | None) -> None:
    client = ClientOfOneJob()
    client.tags, client.actor = tags, actor
    client.whoami = lambda: SimpleNamespace(name="ada")
    client.jobs = lambda *_, **__: SimpleNamespace(jobs=[])
    tools = JobTools(client, None, None, "project")
    for use in (
        tools.explain,
        tools.cancel,
        tools.created_at,
        lambda job_id: tools.wait(job_id, 0.0, ToolCall(lambda _: None, 0.0)),
        lambda job_id: tools.submit(SubmitJob(command="true", after=[job_id]), None),
    ):
        with pytest.raises(JobNotFound):
            use("job_1")


def test_a_new_attempt_is_marked():
    client = ClientOfOneJob()
    client.written = b"out"
    client.attempt = 2
    output, _ = JobTools(client, None, None, "project").wait("job_1", 0.0, ToolCall(lambda _: None, 0.0))
    assert output == "\n[Attempt 2: the job started over.]\nout"


def test_artifacts_over_the_limit_are_named(tmp_path, monkeypatch):
    monkeypatch.setattr(job_files, "MAX_DELIVERED_BYTES", 5)
    files = LocalFiles(tmp_path / "sandbox")
    artifacts = [SimpleNamespace(name=name, size=len(name), digest=name) for name in ("large", "a/b")]
    _, omitted = job_files.deliver_artifacts(SimpleNamespace(get_blob=str.encode), files, artifacts, "job_1")
    assert read_tree(files.root) == {"job_1/a/b": "a/b"}
    assert omitted.endswith(": large")


def test_output_files_are_delivered_before_other_files(tmp_path, monkeypatch):
    monkeypatch.setattr(job_files, "MAX_DELIVERED_BYTES", 5)
    files = LocalFiles(tmp_path / "sandbox")
    sizes = {"huge": 9, "report": 4, "work/a": 2, "work/b": 1}
    artifacts = [SimpleNamespace(name=name, size=size, digest=name) for name, size in sizes.items()]
    job_files.deliver_artifacts(SimpleNamespace(get_blob=str.encode), files, artifacts, "job_1")
    assert set(read_tree(files.root)) == {"job_1/report", "job_1/work/b"}


def test_advice_on_stray_files_names_a_tool():
    client = ClientOfOneJob()
    client.written = NotKept("job_1", ("pi.json",)).describe().encode()
    output, _ = JobTools(client, None, None, "project").wait("job_1", 0.0, ToolCall(lambda _: None, 0.0))
    assert "pi.json (write files to out/ and get them with `wait`, or" in output
