"""Results of jobs as arguments of others, transactions, chains and groups: run within the test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from blixard import App, InvalidRequest, JobCancelled, JobFailed, JobState, chain, gather, group
from blixard.domain.rules.limits import MAX_BATCH_JOBS, MAX_GRAPH_JOBS, MAX_INLINE_RESULT_BYTES
from blixard.errors import JobNotFound, LimitExceeded
from blixard.testing import Submissions, inline
from tests.unit.sdk import flow_jobs

pytestmark = pytest.mark.integration

app = App("flow")
add = app.job(isolation="minimal")(flow_jobs.add)
total = app.job(isolation="minimal")(flow_jobs.total)
square = app.job(isolation="minimal")(flow_jobs.square)
fail = app.job(isolation="minimal")(flow_jobs.fail)
large = app.job(isolation="minimal")(flow_jobs.large)
sizes = app.job(isolation="minimal")(flow_jobs.sizes)
length = app.job(isolation="minimal")(flow_jobs.length)


@pytest.fixture
def jobs() -> Iterator[Submissions]:
    with inline(app) as submissions:
        yield submissions


def test_a_handle_among_the_arguments_stands_for_its_result(jobs: Submissions) -> None:
    del jobs
    first, second = add.submit(1, 2), add.submit(10)
    assert add.submit(first.later, second=second.later).result() == 14
    assert total.submit([first.later, 100, second.later], extra={"a": first.later, "b": 1}).result() == 3 + 100 + 11 + 4


def test_what_takes_the_result_of_a_failed_job_is_cancelled(jobs: Submissions) -> None:
    del jobs
    broken = fail.submit(1)
    with pytest.raises(JobCancelled, match=f"job {broken.id} failed"):
        add.submit(broken.later).result()


@pytest.mark.parametrize("encoding", ["msgpack", "pickle"])
def test_results_of_other_encodings_arrive(jobs: Submissions, encoding: str) -> None:
    del jobs
    pack = app.job(isolation="minimal", encoding=encoding)(flow_jobs.pack)
    unpack = app.job(isolation="minimal", encoding=encoding)(flow_jobs.unpack)
    number = square.submit(3)
    assert unpack.submit(pack.submit(number.later).later, [1, number.later]).result() == [9, 1, 9]


def test_a_result_that_is_a_blob_arrives(jobs: Submissions) -> None:
    del jobs
    size = MAX_INLINE_RESULT_BYTES + 10
    assert length.submit(large.submit(size).later).result() == size


def test_an_argument_must_complete(jobs: Submissions) -> None:
    del jobs
    first = add.submit(1)
    with pytest.raises(
        InvalidRequest, match="must complete because its result is an argument, but `after` specifies ended"
    ):
        add.options(after=first.when("ended")).submit(first.later)


def test_a_transaction_stores_its_jobs_when_its_block_ends(jobs: Submissions) -> None:
    with app.transaction() as transaction:
        first = add.submit(1)
        last = add.submit(first.later, 10)
        assert len(transaction) == 2
        assert len(jobs) == 0
        with pytest.raises(JobNotFound):
            first.state()
    assert len(jobs) == 2
    assert last.result() == 12
    with pytest.raises(InvalidRequest, match="the transaction is closed"):
        transaction.add(add.template, add.template.bind((1,), {}))


def test_a_transaction_whose_block_raises_stores_nothing(jobs: Submissions) -> None:
    def give_up() -> None:
        with app.transaction():
            add.submit(1)
            raise KeyError("changed my mind")

    with pytest.raises(KeyError):
        give_up()
    assert len(jobs) == 0
    assert add.submit(1).result() == 2


def test_a_refused_transaction_stores_nothing(jobs: Submissions) -> None:
    def submit() -> None:
        with app.transaction():
            add.submit(1)
            square.options(after="gone").submit(2)

    with pytest.raises(InvalidRequest, match="job 'gone' not found"):
        submit()
    assert len(jobs) == 0


@pytest.mark.release
def test_a_large_transaction_is_one(jobs: Submissions) -> None:
    with app.transaction():
        handles = [add.submit(n) for n in range(MAX_BATCH_JOBS + 5)]
    assert len(jobs) == len(handles)
    assert handles[-1].result() == MAX_BATCH_JOBS + 5


def test_a_transaction_has_a_limit(jobs: Submissions) -> None:
    def submit_too_many() -> None:
        with app.transaction() as transaction:
            call = add.template.bind((1,), {})
            for _ in range(MAX_GRAPH_JOBS + 1):
                transaction.add(add.template, call)

    with pytest.raises(LimitExceeded, match="MAX_GRAPH_JOBS"):
        submit_too_many()
    assert len(jobs) == 0


async def test_a_transaction_works_in_an_event_loop(jobs: Submissions) -> None:
    with app.transaction():
        first = await add.submit_async(1)
        last = await add.submit_async(first.later)
    assert len(jobs) == 2
    assert await last.result_async() == 3


def test_a_chain_hands_each_result_on(jobs: Submissions) -> None:
    steps = chain([add.call(1), square.call(), add.call(second=10)])
    last = steps.submit()
    assert last.result() == 14
    assert [handle.result() for handle in steps.handles] == [2, 4, 14]
    assert len(jobs) == 3


def test_a_group_is_followed_by_one_call(jobs: Submissions) -> None:
    squares = group(square.call(n) for n in range(5))
    assert gather(*squares.submit()) == [0, 1, 4, 9, 16]
    assert squares.then(total.call(extra={"more": 5})).submit().result() == 35
    assert len(jobs) == 5 + 6


def test_a_group_within_a_chain_takes_the_result_before_it(jobs: Submissions) -> None:
    steps = chain(add.call(1), group(square.call(), add.call(second=5)), total.call())
    assert steps.submit().result() == 4 + 7
    assert len(jobs) == 4


def test_a_broken_link_cancels_the_rest(jobs: Submissions) -> None:
    del jobs
    steps = chain(add.call(1), fail.call(), square.call(), square.call())
    with pytest.raises(JobCancelled):
        steps.submit().result()
    assert [handle.state() for handle in steps.handles] == [
        JobState.COMPLETED,
        JobState.FAILED,
        JobState.CANCELLED,
        JobState.CANCELLED,
    ]


def test_a_batch_tells_its_progress_and_its_results(jobs: Submissions) -> None:
    batch = square.submit_batch(range(5))
    assert sorted(batch.results()) == [0, 1, 4, 9, 16]
    assert batch.done()
    assert batch.progress().counts == {JobState.COMPLETED: 5}
    assert list(square.batch(batch.id).results(ordered=True)) == [0, 1, 4, 9, 16]
    assert batch.cancel() == 0
    broken = fail.submit_batch([1, 2])
    assert [type(error).__name__ for error in broken.results(return_exceptions=True)] == ["JobFailed", "JobFailed"]
    with pytest.raises(JobFailed, match="no 1"):
        list(broken.results(ordered=True))
    assert len(jobs) == 7


async def test_a_batch_in_an_event_loop(jobs: Submissions) -> None:
    batch = await square.submit_batch_async(range(3))
    assert sorted([value async for value in batch.results_async()]) == [0, 1, 4]
    assert len(jobs) == 3


def test_a_job_may_wait_for_a_batch(jobs: Submissions) -> None:
    good, broken = square.submit_batch(range(3)), fail.submit_batch([1, 2])
    assert add.options(after=good).submit(1).result() == 2
    assert add.options(after=[good.when("ended"), broken.when("failed")]).submit(2).result() == 3
    with pytest.raises(JobCancelled, match=f"batch {broken.id} failed"):
        add.options(after=broken).submit(1).result()
    assert len(jobs) == 8


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
def test_a_batch_among_the_arguments_stands_for_all_results(jobs: Submissions, encoding: str) -> None:
    squares = square.options(encoding=encoding).submit_batch(range(5))
    assert total.submit(squares.later, extra={"more": 5}).result() == 35
    assert sizes.submit(large.submit_batch([MAX_INLINE_RESULT_BYTES + 1, 2]).later).result() == [
        MAX_INLINE_RESULT_BYTES + 1,
        2,
    ]
    assert total.submit(square.submit_batch([]).later).result() == 0
    assert len(jobs) == 10


def test_what_cannot_be_put_together_is_refused(jobs: Submissions, tmp_path: Path) -> None:
    other = App("other", data_dir=tmp_path).job(flow_jobs.add)
    with pytest.raises(InvalidRequest, match="nothing to run"):
        chain()
    with pytest.raises(InvalidRequest, match="nothing to run"):
        chain([])
    with pytest.raises(InvalidRequest, match="different apps"):
        chain(add.call(1), other.call())
    with pytest.raises(InvalidRequest, match="is not a call"):
        chain(add.call(1), add)  # type: ignore[arg-type]  # what is refused
    with pytest.raises(InvalidRequest, match="the last step is a group"):
        chain(add.call(1), group(square.call())).submit()
    assert len(jobs) == 0
