"""A second namespace whose jobs have the same ids, names, queues and keys. Neither may affect the other."""

import contextlib

import msgspec

from blixard.domain.job import NewJob
from blixard.domain.job_limits import Share
from blixard.domain.payload import FunctionPayload
from blixard.domain.requirements import JobRequirements
from blixard.domain.unique import Unique
from blixard.protocol.jobs import SubmitRequest
from blixard.protocol.limits import FunctionName
from tests.conformance.services.life_cycle import rules
from tests.conformance.services.life_cycle.functions import KEYS, NAMES, ORDERS
from tests.conformance.services.worker import NAMESPACE, make_spec
from tests.support.bulk import run_bulk

NEIGHBOR = "neighbor"
OPERATIONS = {
    "cancel": {},
    "retry": {"where": {"states": ("failed", "cancelled")}},
    "move": {"to_queue": "other"},
    "delete": {},
}
UNSERVED = JobRequirements(labels={"zone": "none"})
"""The history's workers serve all namespaces, but must not run these jobs."""
PAUSED = FunctionName(name=NAMES[0])


class Neighbor:
    def __init__(self, world):
        self._world = world

    @contextlib.contextmanager
    def _request(self, text):
        world = self._world
        world.log(f"the neighbor: {text}")
        before = world.list_placed(is_foreign=False)
        yield world.plane
        rules.check_untouched(before, world.list_placed(is_foreign=False))
        world.ledger.foreign = world.list_placed(is_foreign=True)

    async def start(self):
        """Store a paused, a cancelled and a due job. The last holds the unique key that histories use."""
        with self._request("start") as plane:
            await plane.namespaces.add(NAMESPACE, NEIGHBOR)
            arguments = msgspec.Raw(msgspec.json.encode(ORDERS))
            for number, name in enumerate(NAMES, start=3):  # The workers' sessions have taken the first numbers.
                payload = FunctionPayload(function=f"history:{name}")
                spec = make_spec(name, payload=payload, requirements=UNSERVED, tags=("sale",), share=Share(KEYS[0]))
                job = NewJob(
                    id=f"j{number}", arguments=arguments, unique=Unique(key="k") if name == NAMES[-1] else None
                )
                await plane.submissions.submit(NEIGHBOR, SubmitRequest(spec=spec, jobs=[job]))
            await plane.commands.cancel_job(NEIGHBOR, "j4")
            await plane.function_pauses.pause(NEIGHBOR, PAUSED)

    async def apply(self, action):
        with self._request(f"{action} everything") as plane:
            await run_bulk(plane, action, namespace=NEIGHBOR, **OPERATIONS[action])

    async def stop(self):
        with self._request("resume") as plane:
            await plane.function_pauses.resume(NEIGHBOR, PAUSED)
        await self.apply("cancel")
