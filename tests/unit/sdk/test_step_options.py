"""Step options and signals, under the test doubles."""

import random
import types
from decimal import Decimal

import msgspec
import pytest

import blixard
from blixard.domain.rules.limits import MAX_SIGNAL_NAMES
from blixard.errors import InvalidRequest
from blixard.sdk.replay.functions import find_shape, reshape_call
from blixard.testing import fake_job, inline

app = blixard.App("options")


@app.job(workflow=True)
async def account(total=0):
    job = blixard.current_job()
    name, amount = await job.wait_for_any_async("deposit", "close")
    job.sleep(86_400)
    return total if name == "close" else job.continue_as_new(total + int(amount))


@pytest.mark.parametrize("replay", [False, True])
def test_entity_runs_inline(replay):
    with inline(app, replay=replay):
        run = account.submit()
        for amount in (1, 2):
            run.signal("deposit", amount)
        run.signal("close")
        assert run.result(timeout=30) == 3


@pytest.mark.parametrize(
    ("error", "delays"),
    [(OSError(), [1, 2, 4, 8, 16, 32, 60]), (blixard.RetryAfter(90), [90] * 7), (blixard.NonRetryable(), [])],
)
def test_retry_delays(monkeypatch, error, delays):
    def fail():
        raise error

    slept = []
    monkeypatch.setattr("blixard.job.step_options.time", types.SimpleNamespace(sleep=slept.append))
    with fake_job() as job:
        job.skips_delays = False
        with pytest.raises(type(error)):
            job.context.step_options(retries=7).step("a", fail)
    jitter = 1 if isinstance(error, blixard.RetryAfter) else 1.25
    assert all(delay <= actual <= delay * jitter for actual, delay in zip(slept, delays, strict=True))


INVALID = {
    "retries must be": lambda job: job.step_options(retries=-1),
    "returns must be a type": lambda job: job.step_options(returns="Decimal"),
    "type object": lambda job: job.step_options(returns=Decimal).step("a", object),
    "cannot be stored": lambda job: job.step("a", object),
    "expected the names": lambda job: job.wait_for_any(),
    "each name as an argument": lambda job: job.wait_for_any(["a", "b"]),
    "MAX_SIGNAL_NAMES": lambda job: job.wait_for_any(*map(str, range(MAX_SIGNAL_NAMES + 1))),
    "only to an installed app": lambda _: blixard.App("a", strict_replay=False),
}


@pytest.mark.parametrize("message", INVALID)
def test_invalid_input(message):
    with fake_job() as job, pytest.raises(InvalidRequest, match=message):
        INVALID[message](job.context)


def test_fake_job_receives_any_signal():
    with fake_job() as job:
        job.signal("b", 1)
        assert job.context.wait_for_any("a", "b") == ("b", 1)


def test_reshaped_calls_match_python():
    def function(a=0, b=1, *, c=0, **others):
        return a, b, c, others

    def draw_call():
        args = [dice.randrange(2) for _ in range(dice.randrange(3))]
        kwargs = {name: dice.randrange(2) for name in dice.sample("abcd"[len(args) :], dice.randrange(3))}
        return msgspec.json.encode([args, kwargs]), function(*args, **kwargs)

    dice = random.Random(0)
    for _ in range(2000):
        old, old_result = draw_call()
        new, new_result = draw_call()
        assert (reshape_call(function, new, find_shape(old)) == old) == (old_result == new_result)
