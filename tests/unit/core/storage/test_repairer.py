"""What a node that was away fetches, and what not."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock

import msgspec
import pytest

from blixard.core.services.control_plane import ControlPlane, ControlPlaneConfig, build_control_plane
from blixard.core.services.maintenance.config import REST_FACTOR
from blixard.core.services.maintenance.repair.repairer import MAX_TRIES, SAVE_SECONDS, Repairer
from blixard.core.services.maintenance.repair.scrubber import RETRY_SECONDS, Scrubber
from blixard.core.services.replication import Replication
from blixard.core.storage.files.logs import LogAppend
from blixard.core.storage.recovery.restart import disown_later_history
from blixard.core.storage.repositories.all import STATEMENTS
from blixard.core.storage.repositories.maintenance.repair import RepairRepository
from blixard.domain.artifact import Artifact
from blixard.domain.job import NewJob
from blixard.domain.job_io.log import LogRecord
from blixard.protocol.jobs import SubmitRequest
from blixard.testing.clock import FakeClock
from blixard.testing.storage import memory_database
from tests.conformance.services.worker import NAMESPACE, ScriptedWorker, completed, make_spec
from tests.unit.core.storage.three_nodes import Node, Settled, make_nodes


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[list[Node]]:
    made = make_nodes(tmp_path, replicas=Settled)
    yield made
    for node in made:
        await node.logs.close()


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
async def plane(nodes: list[Node], clock: FakeClock) -> AsyncIterator[ControlPlane]:
    made = build_control_plane(memory_database(), nodes[0].blobs, nodes[0].logs, ControlPlaneConfig(), clock)
    await made.open()
    yield made
    await made.close()


@pytest.fixture
def replication(nodes):
    back = nodes[2]
    return Replication(service=back.service, token="", replicas=back.replicas, blobs=back.blobs, logs=back.logs)


@pytest.fixture
def cluster():
    return AsyncMock(is_synced=AsyncMock(return_value=False))


@pytest.fixture
def scrubber(plane, replication, cluster, clock):
    repository = RepairRepository(plane.database, STATEMENTS)
    return Scrubber(replication, repository, plane.maintenance._pruner._maintenance, cluster, clock)


@pytest.fixture
def start_repairer(plane, replication, clock, tmp_path):
    return lambda: Repairer(replication, RepairRepository(plane.database, STATEMENTS), clock, tmp_path / "cursor")


async def submit(plane: ControlPlane, job_id: str, blob: str | None = None) -> None:
    job = NewJob(id=job_id, arguments_blob=blob)
    await plane.submissions.submit(NAMESPACE, SubmitRequest(spec=make_spec(), jobs=[job]))


async def write(node: Node, job_id: str) -> None:
    record = LogRecord(1, "stdout", job_id.encode())
    await node.logs.append(
        [LogAppend(namespace=NAMESPACE, job_id=job_id, attempt=1, records=[record], offset=0, ended=True)]
    )


def has(node: Node, digest: str) -> bool:
    return (node.directory / "blobs" / digest[:2] / digest).exists()


async def test_a_node_that_was_away_brings_what_is_referred_to_a_few_at_a_time(
    plane: ControlPlane, nodes: list[Node], scrubber: Scrubber
) -> None:
    nodes[2].is_cut = True
    digests = [await nodes[0].blobs.put(b"%d" % number) for number in range(10)]
    for number, digest in enumerate(digests):
        await submit(plane, f"job{number}", digest)
        await write(nodes[0], f"job{number}")
    unused = await nodes[0].blobs.put(b"nothing refers to it")
    done = await scrubber.run_once()
    assert all(has(nodes[2], digest) for digest in digests)
    assert not has(nodes[2], unused), "or nodes would give it back to each other after collecting it"
    assert done == {"blobs_brought": 10, "logs_brought": 10}
    for number in range(10):
        page = await nodes[2].logs.local.read(NAMESPACE, f"job{number}", 1)
        assert [entry.data for entry in page.entries] == [b"job%d" % number]


async def test_a_damaged_log_is_mended_by_another_nodes_copy(
    plane: ControlPlane, nodes: list[Node], scrubber: Scrubber
) -> None:
    await submit(plane, "job")
    for number in range(5):
        records = [LogRecord(1, "stdout", b"line %d" % number)]
        append = LogAppend(namespace=NAMESPACE, job_id="job", attempt=1, records=records, offset=6 * number)
        await nodes[2].logs.append([append])
    path = nodes[2].logs.local.get_path((NAMESPACE, "job", 1))
    whole = path.read_bytes()
    await nodes[2].logs.local.close()
    path.write_bytes(whole.replace(b"line 1", b"LINE 1").replace(b"line 3", b"LINE 3"))
    await scrubber.run_once()
    assert path.read_bytes() == whole


async def test_rounds_have_pauses_and_a_node_that_does_not_answer_is_tried_again_soon(
    plane: ControlPlane, nodes: list[Node], scrubber: Scrubber, clock: FakeClock, cluster: AsyncMock
) -> None:
    digest = hashlib.sha256(b"late").hexdigest()
    nodes[2].is_cut = True
    await nodes[0].blobs.put(b"late")
    await submit(plane, "late", digest)
    nodes[0].is_cut = nodes[1].is_cut = True
    await scrubber.run_once()
    nodes[0].is_cut = nodes[1].is_cut = False
    assert await scrubber.run_once() == {}
    assert cluster.mark_synced.call_count == 0
    clock.advance(RETRY_SECONDS)
    await scrubber.run_once()
    assert has(nodes[2], digest)
    assert cluster.mark_synced.call_count == 1
    clock.advance(RETRY_SECONDS)
    assert await scrubber.run_once() == {}, "all has been looked at: the next round is later"


async def test_logs_of_jobs_that_are_gone_are_removed_and_not_brought(
    plane: ControlPlane, nodes: list[Node], scrubber: Scrubber
) -> None:
    await submit(plane, "stays")
    await write(nodes[2], "stays")
    await write(nodes[2], "gone")
    done = await scrubber.run_once()
    assert done == {"logs_orphaned": 1}
    assert [key[1] for _, key, _ in await nodes[2].logs.local.list_logs("", 10)] == ["stays"]


async def test_a_blob_that_is_collected_before_it_is_fetched_keeps_nobody_from_the_rest(
    plane: ControlPlane, nodes: list[Node], scrubber: Scrubber, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes[2].is_cut = True
    digest, gone = [await nodes[0].blobs.put(content) for content in (b"here", b"gone")]
    for number, blob in enumerate((digest, gone)):
        await submit(plane, f"job{number}", blob)
    for node in nodes[:2]:
        await node.blobs.local.delete(gone)

    async def list_blobs(after: str) -> list[str]:
        return [found for found in sorted([digest, gone]) if found > after]

    monkeypatch.setattr(nodes[0].service, "list_blobs", list_blobs)
    await scrubber.run_once()
    assert has(nodes[2], digest)
    assert not has(nodes[2], gone)


async def test_only_the_unreachable_peer_is_retried(nodes, scrubber, clock):
    nodes[1].is_cut = True
    await scrubber.run_once()
    before = [node.wire.requests for node in nodes]
    clock.advance(RETRY_SECONDS)
    await scrubber.run_once()
    assert nodes[0].wire.requests == before[0]
    assert nodes[1].wire.requests > before[1]


@pytest.mark.parametrize(("is_synced", "expected"), [(True, [1, 1, 2]), (False, [3, 3, 3])])
async def test_only_a_synced_node_rests(nodes, scrubber, cluster, clock, monkeypatch, is_synced, expected):
    cluster.is_synced.return_value = is_synced
    monkeypatch.setattr("blixard.core.services.maintenance.repair.scrubber.PAGE_SIZE", 1)

    def list_slowly(after):
        clock.advance(1)
        return [digest for digest in ("a" * 64, "b" * 64) if digest > after][:1]

    listing = AsyncMock(side_effect=list_slowly)
    monkeypatch.setattr(nodes[0].service, "list_blobs", listing)
    for pages in expected:
        await scrubber.run_once()
        assert listing.call_count == pages
        clock.advance(REST_FACTOR / 2)


async def run_job(plane, node, job_id):
    """Run a job with output, and return the digests of its arguments, artifact and result."""
    digests = [await node.blobs.put(f"{job_id} {number}".encode()) for number in range(3)]
    await submit(plane, job_id, digests[0])
    worker = ScriptedWorker(plane, f"session_{job_id}")
    await worker.register()
    ref = await worker.claim_one()
    await write(node, job_id)
    artifact = Artifact(name="out", size=len(job_id) + 2, digest=digests[1])
    await plane.artifacts.add(NAMESPACE, worker.session, ref, [artifact])
    outcome = msgspec.structs.replace(completed(b"null"), result_blob=digests[2], output_bytes=len(job_id))
    await worker.finish(ref, outcome)
    return digests


async def test_no_requests_when_nothing_is_missing(plane, nodes, start_repairer):
    await run_job(plane, nodes[0], "job")
    before = [node.wire.requests for node in nodes]
    await start_repairer().run_once()
    assert [node.wire.requests for node in nodes] == before


async def test_restart_continues_at_the_cursor(plane, nodes, start_repairer, clock):
    old = await run_job(plane, nodes[0], "old")
    repairer = start_repairer()
    for _ in range(2):
        await repairer.run_once()
        clock.advance(SAVE_SECONDS)
    await nodes[2].blobs.delete(old[0])
    nodes[2].is_cut = True
    missed = await run_job(plane, nodes[0], "missed")
    nodes[1].is_cut = True
    assert await start_repairer().run_once() == {"blobs_brought": 3, "logs_brought": 1}
    assert all(has(nodes[2], digest) for digest in missed)
    assert not has(nodes[2], old[0])


@pytest.mark.parametrize("cursor", [b"", b"\xff", b"999999"])
async def test_invalid_cursor_is_ignored(plane, nodes, start_repairer, tmp_path, cursor):
    (tmp_path / "cursor").write_bytes(cursor)
    nodes[2].is_cut = True
    await run_job(plane, nodes[0], "missed")
    assert (await start_repairer().run_once())["logs_brought"] == 1


@pytest.mark.parametrize(("failures", "copied"), [(MAX_TRIES - 1, 1), (MAX_TRIES, 0)])
async def test_failed_step_is_retried_then_skipped(plane, nodes, start_repairer, failures, copied):
    nodes[2].is_cut = True
    await run_job(plane, nodes[0], "missed")
    for node in nodes:
        node.is_cut = True
    repairer = start_repairer()
    for _ in range(failures):
        await repairer.run_once()
    nodes[0].is_cut = False
    assert (await repairer.run_once())["logs_brought"] == copied


async def test_repair_crosses_a_restore(plane, nodes, start_repairer):
    nodes[2].is_cut = True
    await submit(plane, "before", await nodes[0].blobs.put(b"before"))
    disown_later_history(plane.database._connections[0])
    await submit(plane, "after", await nodes[0].blobs.put(b"after"))
    assert (await start_repairer().run_once())["blobs_brought"] == 2
