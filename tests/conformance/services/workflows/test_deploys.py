"""A continuation adopts the code and image of a later deploy, and nothing else."""

import msgspec
import pytest

import blixard
from blixard.core.services.maintenance.pruner import UNUSED_GRACE_SECONDS
from blixard.domain.image import Image
from blixard.domain.payload import Encoding
from blixard.protocol.bulk import NewCodeRequest
from blixard.protocol.jobs.functions import DeployRequest, FunctionDefinition
from tests.conformance.services.worker import NAMESPACE
from tests.conformance.services.workflows.conftest import cluster_in_release

pytestmark = cluster_in_release
IMAGE = Image(packages=("rich",))


def loop():
    blixard.current_job().wait_for("go")
    blixard.current_job().continue_as_new("main")


async def deploy(rig, code, **changes):
    spec, _ = rig.prepare(loop, retries=7)
    bundle = await rig.plane.blobs.put(code)
    payload = msgspec.structs.replace(spec.payload, bundle=bundle, **changes)
    function = FunctionDefinition(spec=msgspec.structs.replace(spec, payload=payload, image=IMAGE))
    rig.clock.advance(1)
    await rig.plane.functions.deploy(NAMESPACE, "flow", DeployRequest(functions=[function]))
    rig.clock.advance(1)
    return bundle


async def next_spec(rig, job_id):
    await rig.signal(job_id, "go")
    waiting = await rig.finish(job_id)
    assert waiting.state == "pending", waiting.error
    return waiting.spec


async def test_latest_code_wins(rig):
    await deploy(rig, b"before the run")
    job_id = await rig.start(loop)
    assert (await next_spec(rig, job_id)).payload.bundle is None

    deployed = await deploy(rig, b"during the run")
    spec = await next_spec(rig, job_id)
    assert (spec.payload.bundle, spec.image.packages, spec.retry.retries) == (deployed, IMAGE.packages, 0)

    fixed = await rig.plane.blobs.put(b"a fix")
    await rig.plane.commands.cancel_job(NAMESPACE, job_id)
    await rig.plane.new_code.retry(NAMESPACE, job_id, NewCodeRequest(code={deployed: fixed}))
    assert (await next_spec(rig, job_id)).payload.bundle == fixed


@pytest.mark.parametrize("change", [{"encoding": Encoding.TYPED}, {"function": "other:flow"}])
async def test_incompatible_deploy_warns(rig, change):
    job_id = await rig.start(loop)
    await deploy(rig, b"code", **change)
    assert (await next_spec(rig, job_id)).payload.bundle is None
    assert "keeps its code" in (await rig.detail(job_id)).warnings[0]


async def test_staged_code_survives_pruning(rig):
    job_id = await rig.start(loop)
    await rig.drain()
    deployed = await deploy(rig, b"code")
    await rig.signal(job_id, "go")
    outcome = await rig.execute(await rig.claim())
    rig.clock.advance(UNUSED_GRACE_SECONDS + 1)
    await rig.plane.maintenance.prune_now(unused=True)
    await rig.report(outcome)
    assert (await rig.job(job_id)).spec.payload.bundle == deployed


async def test_new_code_for_another_run_does_not_hide_a_deploy(rig):
    await rig.start(loop, "fixed")
    deployed = await deploy(rig, b"first")
    await next_spec(rig, "fixed")
    await rig.start(loop, "other")
    latest = await deploy(rig, b"second")
    for job_id in ("fixed", "other"):
        await rig.plane.commands.cancel_job(NAMESPACE, job_id)
    fix = await rig.plane.blobs.put(b"a fix")
    await rig.plane.new_code.retry(NAMESPACE, "fixed", NewCodeRequest(code={deployed: fix}))
    await rig.retry("other")
    assert (await next_spec(rig, "other")).payload.bundle == latest


async def test_a_late_retry_with_new_code_does_not_hide_a_deploy(rig):
    job_id = await rig.start(loop)
    deployed = await deploy(rig, b"code")
    # A retry commits this write even if a concurrent retry has already reopened the job.
    write = rig.plane._core.repositories.workflows.record_code_change(NAMESPACE, job_id, rig.clock.now())
    await rig.plane.database.transaction([write])
    assert (await next_spec(rig, job_id)).payload.bundle == deployed
