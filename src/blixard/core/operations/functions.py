"""Submission of a deployed function, which depends on the submitter."""

from __future__ import annotations

from blixard.core.operations.operation import Call, Operation
from blixard.protocol.jobs.functions import SUBMIT_FUNCTION, FunctionCall, FunctionCallReply


async def submit(call: Call[FunctionCall]) -> FunctionCallReply:
    return await call.plane.functions.submit(
        call.namespace, call.parameters["function"], call.body, submitter=call.submitter, actor=call.actor
    )


OPERATIONS = (Operation(SUBMIT_FUNCTION, submit),)
