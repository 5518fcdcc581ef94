"""Deploys functions by name."""

from blixard.domain.job import NewJob
from blixard.domain.payload import FunctionPayload
from blixard.protocol.jobs.functions import DeployRequest, FunctionDefinition, FunctionParameter
from tests.conformance.services.worker import NAMESPACE, make_spec


def define(name="shop.add", parameters="ab", job=None, **payload):
    return FunctionDefinition(
        spec=make_spec(name, payload=FunctionPayload(function="shop:add", **payload)),
        job=job or NewJob(),
        parameters=[FunctionParameter(name=each, has_default=each == "b") for each in parameters],
    )


async def deploy(plane, *definitions, app="shop"):
    return await plane.functions.deploy(NAMESPACE, app, DeployRequest(functions=list(definitions)))
