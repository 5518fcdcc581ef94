"""Where jobs run: labels, resources, sticky keys, cordons; and every reason why one does not run."""

from __future__ import annotations

import msgspec
import pytest

from blixard import __version__
from blixard.core.services.control_plane import ControlPlane
from blixard.core.services.dispatch import claims
from blixard.domain.job_limits import PREFER_SECONDS, Limit, LimitRule
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.rules import placement
from blixard.domain.spec import JobSpec
from blixard.domain.worker import ROTATION_LABEL, Registration, WorkerOffer
from blixard.errors import InvalidRequest, SessionExpired, WorkerNotFound
from blixard.testing.clock import FakeClock
from tests.conformance.services.worker import NAMESPACE, OFFER, ScriptedWorker, make_spec, submit
from tests.support.services import pass_lease_time


def needing(**requirements: object) -> JobSpec:
    base = JobRequirements(isolation=Isolation.MINIMAL)
    return make_spec(requirements=msgspec.structs.replace(base, **requirements))


async def join(plane: ControlPlane, name: str, **offer: object) -> ScriptedWorker:
    changed: WorkerOffer = msgspec.structs.replace(OFFER, **offer)
    worker = ScriptedWorker(plane, f"session_{name}", changed)
    await worker.register()
    return worker


async def claim(worker: ScriptedWorker, want: int = 9, **room: object) -> list[str]:
    return [c.ref.job_id for c in (await worker.sync(want=want, **room)).claimed]


async def codes(plane: ControlPlane, job_id: str) -> list[str]:
    view = await plane.queries.why(NAMESPACE, job_id)
    assert all(reason.text and reason.unblock for reason in view.reasons)
    return [reason.code for reason in view.reasons]


async def test_a_label_with_any_value(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (job_id,) = await submit(plane, spec=needing(labels={"gpu": "*"}))
    assert await claim(worker) == []
    assert await codes(plane, job_id) == ["no_fitting_worker", "worker_unfit"]
    other = await join(plane, "b", labels={"gpu": "a100"})
    assert await claim(other) == [job_id]


async def test_a_preferred_label_goes_first_and_is_waited_for_two_seconds_only(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    (first, second) = await submit(plane, 2, spec=needing(prefers={"zone": "a"}))
    assert await claim(worker) == []
    assert await codes(plane, first) == ["preferred"]
    near = await join(plane, "b", labels={"zone": "a"})
    assert await claim(near, 1) == [first]
    clock.advance(PREFER_SECONDS + 0.1)
    assert await claim(worker) == [second]


async def test_no_more_of_a_resource_is_claimed_than_is_free(plane: ControlPlane) -> None:
    worker = await join(plane, "b", resources={"gpu": 3})
    ids = await submit(plane, 4, spec=needing(resources={"gpu": 1}))
    assert await claim(worker, free_resources={"gpu": 2}) == ids[:2]
    assert await claim(worker, free_resources={}) == []
    assert await claim(worker, free_resources={"gpu": 1}) == ids[2:3]


async def test_a_job_may_be_as_large_as_its_worker(plane: ControlPlane) -> None:
    worker = ScriptedWorker(plane, offer=msgspec.structs.replace(OFFER, cpus=5, memory_mb=24_105))
    await worker.register()
    (large, larger) = [
        *await submit(plane, spec=needing(cpus=5.0, memory_mb=24_105)),
        *await submit(plane, spec=needing(cpus=5.5)),
    ]
    assert await claim(worker, free_cpus=5.0, free_memory_mb=24_105) == [large]
    reasons = (await plane.queries.why(NAMESPACE, larger)).reasons
    assert "it has 5 cpus but the job needs 5.5" in reasons[1].text


async def test_cpus_and_memory_bound_a_claim(plane: ControlPlane, worker: ScriptedWorker) -> None:
    ids = await submit(plane, 4, spec=needing(cpus=2.0))
    assert await claim(worker, free_cpus=4.0) == ids[:2]
    more = await submit(plane, 4, spec=needing(memory_mb=1024))
    assert await claim(worker, free_cpus=0.0, free_memory_mb=3 * 1024) == more[:3]


async def test_of_jobs_of_different_sizes_the_first_one_fits_and_the_others_follow(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    (large,) = await submit(plane, spec=needing(cpus=3.0))
    (small,) = await submit(plane, spec=needing(cpus=1.0))
    (plain,) = await submit(plane)
    assert sorted(await claim(worker, free_cpus=4.0)) == sorted([large, plain])
    assert await claim(worker, free_cpus=1.0) == [small]


async def test_a_sticky_key_goes_home_while_its_worker_has_room(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    other = await join(plane, "b")
    spec = needing(sticky="customer-7")
    (first,) = await submit(plane, spec=spec)
    assert await claim(other) == [first]
    (second, third, fourth) = await submit(plane, 3, spec=spec)
    assert await claim(worker) == []
    assert await codes(plane, second) == ["sticky"]
    assert await claim(other, 1) == [second]
    clock.advance(PREFER_SECONDS + 0.1)
    assert await claim(worker, 1) == [third]  # no room at home for two seconds
    assert await claim(worker, 1) == [fourth]  # which has moved


async def test_a_sticky_key_moves_when_its_worker_is_gone(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    spec = needing(sticky="customer-7")
    await submit(plane, spec=spec)
    await worker.finish((await worker.claim())[0].ref)
    await pass_lease_time(plane, clock)
    other = await join(plane, "b")
    (job_id,) = await submit(plane, spec=spec)
    assert await claim(other) == [job_id]


async def test_a_cordoned_worker_takes_nothing_until_that_is_lifted(
    plane: ControlPlane, worker: ScriptedWorker
) -> None:
    (running,) = await submit(plane)
    ref = await worker.claim_one()
    assert (await plane.workers.cordon(NAMESPACE, worker.session)).cordoned
    (plain, sized) = [*await submit(plane), *await submit(plane, spec=needing(cpus=1.0))]
    assert await claim(worker) == []
    assert await codes(plane, plain) == ["cordoned"]
    assert not (await worker.finish(ref)).drain
    assert not (await plane.workers.uncordon(NAMESPACE, worker.session)).cordoned
    assert sorted(await claim(worker)) == sorted([plain, sized])
    assert running == ref.job_id
    with pytest.raises(WorkerNotFound):
        await plane.workers.cordon(NAMESPACE, "nobody")


async def test_a_draining_worker_is_named(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await plane.workers.drain(NAMESPACE, worker.session)
    (job_id,) = await submit(plane)
    assert await claim(worker) == []
    assert await codes(plane, job_id) == ["draining"]


@pytest.mark.parametrize(
    ("requirements", "field"),
    [
        ({"labels": {"a": "b"}, "prefers": {"a": "c"}}, "requirements.prefers"),
        ({"prefers": {f"l{n}": "x" for n in range(33)}}, "requirements.prefers"),
        ({"resources": {"cpus": 1}}, "requirements.resources"),
        ({"resources": {"gpu": 0}}, "requirements.resources"),
        ({"resources": {f"r{n}": 1 for n in range(17)}}, "requirements.resources"),
        ({"sticky": ""}, "requirements.sticky"),
    ],
)
async def test_what_no_worker_can_be_asked_for_is_refused(
    plane: ControlPlane, requirements: dict[str, object], field: str
) -> None:
    with pytest.raises(InvalidRequest) as caught:
        await submit(plane, spec=needing(**requirements))
    assert caught.value.field == field


async def test_why_says_which_limit_is_full_and_who_holds_it(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=1))
    first, second = await submit(plane, 2, spec=make_spec(limits=(Limit("api", "tenant-7"),)))
    await worker.claim_one()
    (reason,) = (await plane.queries.why(NAMESPACE, second)).reasons
    assert reason.code == "limit_concurrency"
    assert "'tenant-7'" in reason.text
    assert f"{first} on worker-session_a" in reason.text
    assert "blixard limit set api" in reason.unblock


async def test_why_says_when_a_rate_allows_the_next(
    plane: ControlPlane, worker: ScriptedWorker, clock: FakeClock
) -> None:
    await plane.limits.set(NAMESPACE, "api", LimitRule(rate="1/10s"))
    _, second = await submit(plane, 2, spec=make_spec(limits=(Limit("api"),)))
    await worker.claim_one()
    clock.advance(4)
    (reason,) = (await plane.queries.why(NAMESPACE, second)).reasons
    assert reason.code == "limit_rate"
    assert "in 6 s" in reason.text


async def test_why_says_that_the_limit_of_a_queue_is_full(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await plane.limits.set_queue(NAMESPACE, "mail", LimitRule(concurrency=1))
    _, second = await submit(plane, 2, spec=make_spec(queue="mail"))
    await worker.claim_one()
    (reason,) = (await plane.queries.why(NAMESPACE, second)).reasons
    assert reason.code == "limit_concurrency"
    assert "blixard queue set mail" in reason.unblock


async def test_why_says_that_a_queue_is_paused(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (job_id,) = await submit(plane, spec=make_spec(queue="mail"))
    await plane.limits.pause(NAMESPACE, "mail")
    (reason,) = (await plane.queries.why(NAMESPACE, job_id)).reasons
    assert reason.code == "paused"
    assert "blixard queue resume mail" in reason.unblock


async def test_why_names_every_reason_at_once(plane: ControlPlane) -> None:
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=1))
    (job_id,) = await submit(plane, spec=make_spec(queue="mail", limits=(Limit("api"),)), run_at=1 << 52)
    await plane.limits.pause(NAMESPACE, "mail")
    assert await codes(plane, job_id) == ["not_due", "paused", "no_workers"]


async def test_why_says_that_no_worker_has_the_resource(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (job_id,) = await submit(plane, spec=needing(resources={"gpu": 1}))
    view = await plane.queries.why(NAMESPACE, job_id)
    assert [reason.code for reason in view.reasons] == ["no_fitting_worker", "worker_unfit"]
    assert "has 0 gpu" in view.reasons[1].text
    assert "--resource gpu=1" in view.reasons[0].unblock


async def test_a_job_with_a_newer_option_waits_for_a_worker_that_knows_it(plane: ControlPlane, monkeypatch) -> None:
    monkeypatch.setitem(placement.LAST_FIELDS, JobSpec, "stdin")  # as if nice had come later
    monkeypatch.setitem(placement.FEATURES, "blixard-nice", "the option nice")
    older = await join(plane, "older", labels={})
    (job_id,) = await submit(plane, spec=make_spec(nice=5))
    (plain,) = await submit(plane)
    assert await claim(older) == [plain]
    view = await plane.queries.why(NAMESPACE, job_id)
    assert [reason.code for reason in view.reasons] == ["no_fitting_worker", "worker_unfit"]
    assert (
        view.reasons[1].text
        == "worker-session_older cannot claim it: its Blixard version does not support the option nice"
    )
    assert "runs a Blixard version that supports the option nice" in view.reasons[0].unblock
    assert await claim(await join(plane, "newer")) == [job_id]


LABELS_OF_0_9 = dict.fromkeys(placement.RELEASED_LABELS, "yes")


@pytest.mark.parametrize(
    ("labels", "interpreter"),
    [({}, "Python 3.11"), ({"blixard-0.2": "yes", "blixard-history-skips": "yes"}, ""), (LABELS_OF_0_9, "Python 3.11")],
    ids=["0.1", "0.7", "0.9"],
)
async def test_a_worker_that_is_too_old_is_refused(plane: ControlPlane, labels, interpreter) -> None:
    offer = msgspec.structs.replace(OFFER, labels=labels)
    with pytest.raises(InvalidRequest, match="too old") as caught:
        await plane.workers.register(NAMESPACE, Registration(name="old", offer=offer, interpreter=interpreter))
    assert f"install Blixard {__version__}" in caught.value.hint
    assert await plane.workers.workers(NAMESPACE) == []


async def test_a_worker_that_is_too_old_cannot_keep_a_session_from_before_the_upgrade(plane: ControlPlane) -> None:
    old = ScriptedWorker(plane, "session_old", msgspec.structs.replace(OFFER, labels=LABELS_OF_0_9))
    sessions = plane._core.repositories.sessions
    await sessions.add(NAMESPACE, old.session, Registration(name="old", offer=old.offer), plane.clock.now(), token="")
    (job_id,) = await submit(plane)
    with pytest.raises(SessionExpired):
        await old.claim()
    assert await claim(await join(plane, "new")) == [job_id]


async def test_why_says_that_running_jobs_have_taken_the_room(plane: ControlPlane) -> None:
    worker = await join(plane, "b", resources={"gpu": 1})
    spec = needing(resources={"gpu": 1})
    await submit(plane, spec=spec)
    assert len(await claim(worker, free_resources={"gpu": 1})) == 1
    (job_id,) = await submit(plane, spec=spec)
    assert await claim(worker, free_resources={}) == []
    assert await codes(plane, job_id) == ["no_room"]


async def test_why_says_that_all_slots_are_taken(plane: ControlPlane, worker: ScriptedWorker) -> None:
    await submit(plane, 5)
    assert len(await claim(worker, 4)) == 4
    (job_id,) = await submit(plane)
    assert await codes(plane, job_id) == ["queue"]


async def test_a_job_that_runs_has_no_reasons(plane: ControlPlane, worker: ScriptedWorker) -> None:
    (job_id,) = await submit(plane)
    await worker.claim_one()
    assert await codes(plane, job_id) == []


@pytest.mark.parametrize("options", [{}, {"limits": (Limit("api"),)}], ids=["plain", "limited"])
async def test_queues_take_turns_if_the_worker_asks(plane, worker, clock, options):
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=10))
    bulk = await submit(plane, 6, spec=make_spec(queue="bulk", **options))
    clock.advance(1)
    mail = await submit(plane, 2, spec=make_spec(queue="mail"))
    assert await claim(worker, 1) + await claim(worker, 1) == bulk[:2]
    rotating = await join(plane, "b", labels=OFFER.labels | {ROTATION_LABEL: "yes"})
    claimed = [job for _ in range(6) for job in await claim(rotating, 1)]
    assert claimed == [bulk[2], mail[0], bulk[3], mail[1], bulk[4], bulk[5]]


@pytest.mark.parametrize(
    ("low", "high", "hours", "order"),
    [
        (0, 720, 0, "bcbcaa"),
        (-80, 0, 13, "bcbcaa"),
        (720, 721, 0, "bcbcaa"),
        (0, 80, 14, "aabcbc"),
        (0, 0, 99, "abcabc"),
    ],
)
async def test_only_equal_priorities_take_turns(plane, clock, low, high, hours, order):
    queues = dict.fromkeys(await submit(plane, 2, spec=make_spec(queue="a"), priority=low), "a")
    clock.advance(hours * 3600)
    for queue in "bc":
        queues |= dict.fromkeys(await submit(plane, 2, spec=make_spec(queue=queue), priority=high), queue)
    rotating = await join(plane, "b", labels=OFFER.labels | {ROTATION_LABEL: "yes"})
    assert [queues[job] for _ in order for job in await claim(rotating, 1)] == list(order)


async def test_only_the_latest_workers_keep_their_turn(plane, monkeypatch):
    monkeypatch.setattr(claims, "MAX_ROTATING_SESSIONS", 1)
    bulk = await submit(plane, 3, spec=make_spec(queue="bulk"))
    mail = await submit(plane, 1, spec=make_spec(queue="mail"))
    first, second = [await join(plane, name, labels=OFFER.labels | {ROTATION_LABEL: "yes"}) for name in "ab"]
    claimed = [job for worker in (first, second, first, first) for job in await claim(worker, 1)]
    assert claimed == bulk + mail
