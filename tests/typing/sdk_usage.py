"""Typed uses of the SDK. ``# error`` marks a line that every checker must refuse; all others must pass.

Read by test_typing.py, never run.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Generator, Iterator
from typing import Any, TypeVar, assert_type

from blixard import (
    App,
    Batch,
    BlixardError,
    Client,
    Executor,
    JobFunction,
    JobFuture,
    JobHandle,
    JobState,
    RetryPolicy,
    as_completed,
    gather,
    gather_async,
    group,
)
from blixard.testing import inline

T = TypeVar("T")
app = App("shop", server="http://127.0.0.1:3020", token=None, data_dir=None)


@app.job
def plain(path: str, size: int = 128) -> dict[str, int]:
    return {path: size}


@app.job(retries=3, timeout=30, isolation="minimal", allow_read=["/data"], retry=RetryPolicy(), env={"A": "1"})
def declared(number: int, /, *, factor: float = 1.0) -> float:
    return number * factor


@app.job
async def awaited(number: int) -> str:
    return str(number)


@app.job(timeout=5)
async def awaited_with_options(number: int) -> str:
    return str(number)


@app.job
def counted(number: int) -> Generator[int, None, str]:
    yield from range(number)
    return "done"


@app.job(timeout=5)
def listed(number: int) -> Iterator[int]:
    yield from range(number)


@app.job
async def fetched(number: int) -> AsyncIterator[str]:
    yield str(number)


assert_type(counted.submit(1).result(), str)
assert_type(counted.submit(1).stream(), Iterator[int])
assert_type(counted.options(priority=1).submit(1).later, str)
assert_type(listed.submit(1).stream(), Iterator[int])
assert_type(fetched.submit(1).stream(), Iterator[str])
assert_type(list(counted(1)), list[int])
counted.submit("one")  # error
assert_type(plain("a", size=2), dict[str, int])
assert_type(plain.submit("a"), JobHandle[dict[str, int]])
assert_type(plain.submit("a", 3).result(), dict[str, int])
assert_type(plain.submit("a", size=3).result(timeout=5.0), dict[str, int])
assert_type(plain.map(["a"]), Iterator[dict[str, int]])
assert_type(plain.options(priority=5).submit("a"), JobHandle[dict[str, int]])
assert_type(declared(2, factor=0.5), float)
assert_type(declared.submit(2), JobHandle[float])
assert_type(list(declared.map([1, 2], ordered=False, resume=True, return_exceptions=True)), list[float | BlixardError])
assert_type(plain.submit("a").later, dict[str, int])
assert_type(declared.submit(2, factor=declared.submit(2).later), JobHandle[float])
declared.submit(plain.submit("a").later)  # error
assert_type(group(declared.call(1), declared.call(2)).submit(), list[JobHandle[float]])
assert_type(plain.submit("a").state(), JobState)
assert_type(app.handle("job_1").result(), object)


assert_type(awaited.submit(1).result(), str)
assert_type(awaited_with_options.options(priority=1).submit(1).result(), str)
assert_type(plain.map(["a"], max_in_flight=3, timeout=5.0), Iterator[dict[str, int]])
assert_type(plain.map_async(["a"]), AsyncIterator[dict[str, int]])
assert_type(gather(awaited.submit(1), awaited.submit(2)), list[str])
assert_type(gather(awaited.submit(1), return_exceptions=True), list[str | BlixardError])
assert_type(as_completed([awaited.submit(1)]), Iterator[JobHandle[str]])
executor = Executor(app, timeout=5)
assert_type(executor.submit(declared, 2, factor=3.0), JobFuture[float])
assert_type(executor.submit(awaited, 2).result(), str)
with inline(app) as jobs:
    jobs.assert_submitted(plain, "a", size=1)
    jobs.assert_submitted(plain, 3)  # error


async def in_a_loop() -> None:
    assert_type([value async for value in fetched(1)], list[str])
    assert_type([value async for value in (await counted.submit_async(1)).stream_async()], list[int])
    assert_type(await plain.submit_async("a", size=1), JobHandle[dict[str, int]])
    assert_type(await plain.submit("a").result_async(timeout=1), dict[str, int])
    assert_type(await awaited(1), str)
    assert_type(await gather_async(awaited.submit(1)), list[str])


class CountingClient(Client):
    def get_blob(self, digest: str) -> bytes:
        return super().get_blob(digest)


client = Client()
assert_type(client.job(job_id="a").state, JobState)
assert_type(client.cancel("a").id, str)
assert_type(client.webhooks.list()[0].name, str)

client.job(3)  # error
client.jobs(limt=3)  # error
client.webhooks.remove()  # error
plain(3)  # error
plain.submit()  # error
plain.submit("a", "b")  # error
plain.submit("a", colour="red")  # error
declared.submit(number=1)  # error
declared.submit(1, 2.0)  # error
wrong: str = plain.submit("a").result()  # error
plain.options(retrys=3)  # error
plain.options(retries="3")  # error
app.job(timeout="30s")  # error
app.job(allow_net="yes")  # error
App()  # error
executor.submit(declared, "two")  # error
executor.submit(declared)  # error
Executor(app, timeout="5")  # error
gather(3)  # error
plain.options(input=3)  # error


@app.job(workflow=True)
def flow(order: dict[str, Any]) -> JobHandle[str]:
    return awaited.submit(len(order))


@app.job(workflow=True)
async def async_flow(order: dict[str, Any]) -> JobHandle[str]:
    return await awaited.submit_async(len(order))


@app.job
def bare_flow(number: int) -> JobHandle[str]:
    return awaited.submit(number)


@app.job
async def bare_async_flow(number: int) -> JobHandle[str]:
    return awaited.submit(number)


@app.job
async def untyped_result(number: int) -> Any:
    return number


@app.job
def variadic(*numbers: float | None) -> int:
    return len(numbers)


@app.job
def generic(values: list[T]) -> int:
    return len(values)


async def returned_handles() -> None:
    assert_type(flow.submit({}).result(), str)
    assert_type(await flow.submit_async({}), JobHandle[str])
    assert_type(flow.map([{"a": 1}]), Iterator[str])
    assert_type(flow({}), JobHandle[str])
    assert_type(async_flow.submit({}).result(), str)
    assert_type(await async_flow.submit_async({}), JobHandle[str])
    assert_type(await async_flow({}), JobHandle[str])
    assert_type(bare_flow.options(workflow=True).submit(1).result(), str)
    assert_type(bare_async_flow.options(workflow=True).submit(1).result(), str)
    assert_type(await untyped_result(1), Any)
    assert_type(untyped_result.submit(1), JobHandle[Any])
    flow.submit(1)  # error
    async_flow.submit(1)  # error
    untyped_result.submit("one")  # error


async def returned_errors(flag: bool) -> None:
    assert_type(awaited.map([1], return_exceptions=False), Iterator[str])
    assert_type(awaited.map([1], return_exceptions=flag), Iterator[str | BlixardError])
    assert_type(awaited.map_async([1], return_exceptions=True), AsyncIterator[str | BlixardError])
    batch = await awaited.submit_batch_async([1])
    assert_type(batch.results(), Iterator[str])
    assert_type(batch.results(return_exceptions=True), Iterator[str | BlixardError])
    assert_type(batch.results_async(), AsyncIterator[str])
    assert_type(batch.results_async(return_exceptions=True), AsyncIterator[str | BlixardError])


async def mapped_inputs(unknown: JobFunction[..., int], pairs: list[tuple[str, int]]) -> None:
    assert_type(counted.submit_batch(range(3)), Batch[str])
    plain.map(["a"], [1])
    plain.map(inputs=(name for name, _ in pairs))
    plain.map(*zip(*pairs, strict=True))
    variadic.map([1, None], [2.0])
    map_any_function(generic, [[1]])
    unknown.map([1])
    unknown.submit_batch([1])
    plain.map([1])  # error
    plain.map([1], return_exceptions=True)  # error
    plain.map_async([1])  # error
    plain.submit_batch([1])  # error
    await plain.submit_batch_async([1])  # error
    awaited.map(["one"])  # error
    counted.map(["one"])  # error
    async_flow.map([1])  # error


def map_any_function(function: JobFunction[..., T], inputs: list[object]) -> list[T]:
    function.submit_batch(inputs)
    return list(function.map(inputs))


@app.job
def load(text: str) -> Any:
    return text


@app.job(retries=1)
def load_again(text: str) -> Any:
    return text


assert_type(load("{}"), Any)
assert_type(load_again("{}"), Any)
