"""Steps that several examples share."""

from blixard.domain.job import NewJob
from blixard.domain.job_io.workflow_call import ChildCalls, ChildSubmission, WorkflowCall
from blixard.domain.job_limits import Limit, LimitRule
from tests.conformance.services.worker import NAMESPACE, call, make_spec, submit

KEY = "account:7"
LIMITED = make_spec(limits=(Limit("api"),))


async def get_state(plane, job_id):
    return (await plane.queries.find_by_id(NAMESPACE, job_id)).state


async def submit_child(plane, worker, parent, spec, **fields):
    await call(
        plane, worker, parent, WorkflowCall.SUBMIT, ChildSubmission([ChildCalls(spec, [NewJob(id="0", **fields)])])
    )


async def start_holder(plane, worker):
    """Claim a workflow that takes the only place of the limit that ``LIMITED`` names."""
    await plane.limits.set(NAMESPACE, "api", LimitRule(concurrency=1))
    await submit(plane, spec=make_spec("flow", workflow=True, limits=LIMITED.limits), id="flow")
    return await worker.claim_one()
