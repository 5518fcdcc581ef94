"""The API of deployed functions, ``client.functions``."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from blixard.client.calls import BlockingGroup, Calls, blocking
from blixard.domain.identifiers.ids import check_id, new_job_id
from blixard.protocol import routes
from blixard.protocol.jobs.functions import Deployment, DeployRequest, FunctionCall, FunctionDefinition, FunctionView


class FunctionCalls(Calls):
    async def deploy(self, app: str, functions: Sequence[FunctionDefinition]) -> Deployment:
        """Atomically replace an app's functions, whose code must already be uploaded. See ``App.deploy``."""
        request = DeployRequest(functions=list(functions))
        return await self._link.call(routes.DEPLOY, request, app=check_id(app, field="app"))

    async def submit(self, name: str, call: FunctionCall) -> str:
        """Durably submit a call and return the job's id. Raises ``NotFound`` for an unknown name."""
        if call.id is None:  # An id makes it safe to retry the request.
            call = msgspec.structs.replace(call, id=new_job_id())
        return (await self._link.call(routes.SUBMIT_FUNCTION, call, function=check_id(name, field="name"))).id

    async def list(self) -> list[FunctionView]:
        return await self._link.call(routes.FUNCTIONS)


class BlockingFunctions(BlockingGroup):
    deploy = blocking(FunctionCalls.deploy)
    submit = blocking(FunctionCalls.submit)
    list = blocking(FunctionCalls.list)
