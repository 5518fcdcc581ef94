"""Situations from public bug reports about other tools' workflows, on a real worker."""

import functools

import pytest

import blixard
from tests.support.app_project import SOURCE, open_project, outcomes
from tests.waiting import PATIENCE, until

JOBS = """
import random
import tempfile

job = blixard.current_job
generator = random.Random()
tempfile.mktemp()


def count(event):
    record(event)
    return Path("events").read_text().split().count(event)


@app.job
def count_in_child(event):
    return count(event)


@app.job(workflow=True)
def count_runs():
    return job().step("count", count, "step"), count_in_child.submit("child").result()


def fail_first(number):
    if count(f"try{number}") == 1 == number:
        raise OSError
    return number


@app.job(retries=1)
def stream_numbers():
    for number in range(3):
        yield job().step_options(retries=1).step("number", fail_first, number)
        if job().attempt == 1 == number:
            raise OSError


@app.job(workflow=True, limits=["single"])
def crash_between_steps(name):
    counts = [job().step(step, count, name + step) for step in "ab"]
    if count("crash") == 1:
        os.kill(os.getpid(), 9)
    return [*counts, job().step("c", count, name + "c")]


@app.job(workflow=True)
async def branch_out():
    async def branch(number):
        return number, await double.submit(await double.submit(number).result_async()).result_async()

    done, _ = await asyncio.wait([asyncio.create_task(branch(number)) for number in range(6)])
    pairs = [task.result() for task in done]
    pairs += [await each for each in asyncio.as_completed([branch(number) for number in range(6, 12)])]
    await job().wait_for_any_async("go")
    return sorted(pairs)


@app.job(workflow=True)
async def cancel_timer():
    timer = asyncio.create_task(asyncio.sleep(3600))
    await job().wait_for_any_async("cancel")
    timer.cancel()
    await job().wait_for_any_async("go", timeout=3 * 86400)
    return timer.cancelled()


@app.job(workflow=True)
def draw():
    return job().step("draw", lambda: [random.random(), generator.random(), tempfile.mktemp(dir="/")])


def emit(code, fails):
    if fails:
        raise ValueError(f"a{chr(code)}b")
    return f"a{chr(code)}b"


@app.job(workflow=True)
def emit_in_step(code, fails):
    return job().step("emit", emit, code, fails)


@app.job
def emit_directly(code, fails):
    return emit(code, fails)
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with open_project(tmp_path_factory.mktemp("app"), SOURCE + JOBS) as project:
        project.work()
        yield project


def wait_until_suspended(job, times=1):
    until(lambda: len(list(filter(None, outcomes(job)))) >= times)


def test_pruned_id_starts_without_history(project):
    """https://github.com/dbos-inc/dbos-transact-py/issues/769"""
    count_runs = functools.partial(project.submit_named, "shop:count_runs", job_id="reused", workflow=True)
    assert count_runs().result(timeout=PATIENCE) == [1, 1]
    assert project.start("prune", "reused").wait(PATIENCE) == 0
    assert count_runs().result(timeout=PATIENCE) == [2, 2]


@pytest.mark.release
def test_retries_do_not_repeat_streamed_values(project):
    """https://github.com/dbos-inc/dbos-transact-py/issues/770"""
    job = project.shop.stream_numbers.submit()
    assert list(job.stream()) == [0, 1, 2]
    assert len(outcomes(job)) == 2


@pytest.mark.release
def test_crash_between_steps_does_not_block_a_limit(project):
    """https://github.com/dbos-inc/dbos-transact-py/issues/805"""
    project.client.limits.set("single", blixard.LimitRule(concurrency=1))
    jobs = [project.shop.crash_between_steps.submit(name) for name in ("first", "second")]
    assert [job.result(timeout=PATIENCE) for job in jobs] == [[1, 1, 1]] * 2


def test_branches_keep_their_results(project):
    """https://github.com/temporalio/sdk-python/issues/429"""
    job = project.shop.branch_out.submit()
    until(lambda: "'go'" in job.why().summary or job.done())
    job.signal("go")
    assert job.result(timeout=PATIENCE) == [[number, 4 * number] for number in range(12)]
    assert len(outcomes(job)) > 1


def test_cancelled_timer_does_not_wake_its_workflow(project):
    """https://github.com/temporalio/sdk-python/issues/1351"""
    job = project.shop.cancel_timer.submit()
    wait_until_suspended(job)
    timer_at = job.detail().run_at
    job.signal("cancel")
    wait_until_suspended(job, times=2)
    assert (job.detail().run_at - timer_at).days == 2
    job.signal("go")
    assert job.result(timeout=PATIENCE) is True
    assert project.output(job.id) == ""


def test_forked_workflows_draw_different_numbers(project):
    """https://github.com/binarymatt/pyres/issues/82"""
    draws = [value for _ in range(3) for value in project.shop.draw.submit().result(timeout=PATIENCE)]
    assert len(set(draws)) == 9
    assert "fork" not in project.log


@pytest.mark.parametrize("name", ["emit_directly", "emit_in_step"])
def test_unusual_characters_do_not_leave_jobs_running(project, name):
    """https://github.com/hatchet-dev/hatchet/issues/2573"""
    emit = getattr(project.shop, name)
    assert emit.submit(0, fails=False).result(timeout=PATIENCE) == "a\0b"
    for code, fails, message in [(0, True, "a\0b"), (0xDC80, True, "ValueError: a.+b"), (0xDC80, False, "surrogate")]:
        job = emit.submit(code, fails)
        with pytest.raises(blixard.JobFailed, match=message):
            job.result(timeout=PATIENCE)
        assert outcomes(job) == ["failed"]
