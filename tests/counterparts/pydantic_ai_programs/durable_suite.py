"""Pydantic AI's own suite for durable engines, on the real queue in memory."""

import asyncio

import pytest
from pydantic_ai.durable_exec.conformance import EngineRun, Support
from pydantic_ai_harness.conformance import HarnessDurableEngineSuite

import blixard
from blixard.core.storage.database import Statement
from blixard.pydantic_ai import BlixardDurability
from blixard.testing import inline

DAY = 86_400
JOB = "(SELECT seq FROM jobs WHERE id = :id)"
REFUSED = {
    "IPythonCodeMode": Support("refused", "a kernel cannot be replayed", match="does not support durable"),
    "Timers": Support("refused", "its timers are in memory", match="does not support durable"),
}
"""DBOS and Prefect refuse these too."""
NO_BACKGROUND = Support("refused", "only a workflow replays results in order", match="cannot run .* in the background")
app = blixard.App("suite")
agents = {}
outputs = {}


async def run_agent(name, prompt):
    """Run an agent, and again whenever a day has passed."""
    job = blixard.current_job()
    try:
        outputs[job.id] = (await agents[name].run(prompt)).output
    except Exception as error:
        outputs[job.id] = error
    while True:
        job.sleep(DAY)


@app.job(retries=0)
async def ordinary(name, prompt):
    await run_agent(name, prompt)


@app.job(retries=0, workflow=True)
async def workflow(name, prompt):
    await run_agent(name, prompt)


class Engine:
    name = "Blixard"

    def __init__(self, function, jobs):
        self._function = function
        self._jobs = jobs

    def durability(self):
        return BlixardDurability()

    async def run(self, agent, prompt):
        agents[agent.name] = agent
        job = await asyncio.to_thread(self._function.submit, agent.name, prompt)
        return self._describe(job.id)

    async def recover(self, run, *, after=None):
        if after is not None:
            position, _ = self._list(run.id)[after]
            self._cut(run.id, position)
        await asyncio.to_thread(self._jobs.advance, DAY)
        return self._describe(run.id)

    def _describe(self, job_id):
        assert job_id in outputs, app.handle(job_id).detail()
        failed = self._execute(f"SELECT position, name FROM step_errors WHERE job = {JOB} ORDER BY 1", id=job_id)
        return EngineRun(job_id, outputs.pop(job_id), name_units(self._list(job_id)), failed=name_units(failed))

    def _list(self, job_id):
        sql = f"SELECT position, name FROM steps WHERE job = {JOB} AND kind = 'step' ORDER BY position"
        return self._execute(sql, id=job_id)

    def _cut(self, job_id, position):
        """Leave the history as a crash before the step at this position would have."""
        first_entry = f"(SELECT min(position) FROM journal WHERE job = {JOB} AND key = 'step ' || :position)"
        for table, start in (("steps", ":position"), ("step_errors", ":position"), ("journal", first_entry)):
            self._execute(
                f"DELETE FROM {table} WHERE job = {JOB} AND position >= {start}", id=job_id, position=position
            )

    def _execute(self, sql, **parameters):
        database = app.client._plane.database
        execute = database.read if sql.startswith("SELECT") else database.write
        return app.client.call(lambda _: execute(Statement("suite", sql), parameters))


def name_units(rows):
    return [name.split(": ")[-1] for _, name in rows]


class Suite(HarnessDurableEngineSuite):
    def expected_requests(self, name):
        # It checks its mailbox before each of its three model requests, and at the end.
        return {"peers.take": 4, "peers.send": 1} if name == "Peers" else None

    @pytest.fixture
    def anyio_backend(self):
        return "asyncio"

    @pytest.fixture
    def engine(self):
        with inline(app, replay=True, advance_clock=False) as jobs:
            yield Engine(self.function, jobs)


class TestOrdinary(Suite):
    function = ordinary
    support = REFUSED | {"BackgroundTools": NO_BACKGROUND}


class TestWorkflow(Suite):
    function = workflow
    support = REFUSED
