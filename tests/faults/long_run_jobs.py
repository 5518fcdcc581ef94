"""The workflows of ``test_long_runs.py``, which deploys edited copies of this file."""

import asyncio
import os
import uuid

import blixard

VERSION = 1
INSTALLED = False
app = blixard.App("long", installed=INSTALLED)


def fold(state, value):
    return (state * 31 + value) % 1_000_000_007


def ask_model(log, number):
    """Return an answer that no other call would give, and log the call."""
    answer = uuid.uuid4().int % 10**9
    file = os.open(log, os.O_WRONLY | os.O_APPEND)
    os.write(file, f"{number} {answer} {VERSION}\n".encode())
    os.close(file)
    return answer


@app.job(workflow=True, isolation="minimal")
async def agent(log, rounds, first=0, state=0):
    """Pause for the test in the middle of each tenth of the rounds, and continue as new after each fifth."""
    job = blixard.current_job()
    end = first + rounds // 5
    for number in range(first, end):
        if number % (rounds // 10) == rounds // 20:
            await job.wait_for_any_async("go", "stop")
        answer = job.step("model", ask_model, log, number)
        tools = [job.step_async("tool", asyncio.sleep, 0, answer + tool) for tool in range(3)]
        state = fold(state, sum(await asyncio.gather(*tools)))
    return state if end == rounds else job.continue_as_new(log, rounds, end, state)


@app.job(workflow=True)
def entity(state=0):
    job = blixard.current_job()
    for _ in range(500):
        name, value = job.wait_for_any("event", "close")
        if name == "close":
            return state
        state = fold(state, value)
    return job.continue_as_new(state)


@app.job(workflow=True)
def count(steps):
    job = blixard.current_job()
    total = sum(job.step("add", int, number) for number in range(steps))
    job.sleep(0.5)
    return total
