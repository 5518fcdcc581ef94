"""Deployed functions, and their submission by name."""

import asyncio

import pytest

from blixard.core.services.automation import functions
from blixard.core.storage.database import Statement
from blixard.domain.dependency import Dependency
from blixard.domain.grants import InputFile
from blixard.domain.job import NewJob
from blixard.domain.payload import Encoding
from blixard.domain.quota import Quota
from blixard.errors import BlobNotFound, Conflict, IdTaken, InvalidRequest, LimitExceeded, NotFound, QuotaExceeded
from blixard.protocol.jobs.functions import FunctionCall
from tests.conformance.services.deployments import define, deploy
from tests.conformance.services.worker import NAMESPACE


async def call(plane, name="shop.add", **fields):
    return await plane.functions.submit(NAMESPACE, name, FunctionCall(**fields))


async def test_a_call_overrides_the_deployed_options(plane):
    await deploy(plane, define(job=NewJob(priority=3, delay=60)))
    for fields, expected in [
        ({}, (3, 60, {})),
        ({"priority": 0, "delay": 0, "headers": {"a": "b"}}, (0, 0, {"a": "b"})),
    ]:
        job = await plane.queries.job(NAMESPACE, (await call(plane, args=[1], **fields)).id)
        assert (job.priority, (job.run_at - job.created_at).seconds, job.headers) == expected


async def test_an_id_is_idempotent_across_deploys(plane):
    await deploy(plane, define(), define("shop.other"))
    replies = await asyncio.gather(*(call(plane, id="x", kwargs=dict.fromkeys(order)) for order in ("ab", "ba")))
    assert sorted(reply.created for reply in replies) == [False, True]
    for name, keys in [("shop.add", "a"), ("shop.other", "ab")]:
        with pytest.raises(IdTaken):
            await call(plane, name, id="x", kwargs=dict.fromkeys(keys))
    assert (await deploy(plane)).removed == ["shop.add", "shop.other"]
    assert not (await call(plane, id="x", kwargs=dict.fromkeys("ab"), headers={"new": "trace"})).created


@pytest.mark.parametrize(
    ("fields", "error", "message"),
    [
        ({"name": "shop.ad"}, NotFound, "no deployed function"),
        ({"kwargs": {"c": 1}}, InvalidRequest, "unexpected keyword argument 'c'"),
        ({}, InvalidRequest, "missing a required argument: 'a'"),
        ({"args": [1, 2, 3]}, InvalidRequest, "too many"),
        ({"args": [1], "headers": {"traceparent": "\0"}}, InvalidRequest, "printable"),
    ],
)
async def test_invalid_calls(plane, fields, error, message):
    await deploy(plane, define())
    with pytest.raises(error, match=message):
        await call(plane, **fields)


@pytest.mark.parametrize(
    ("bad", "error"),
    [
        ([define("new")], InvalidRequest),
        ([define("two words")], InvalidRequest),
        ([define(parameters="aa")], InvalidRequest),
        ([define(parameters=[""])], InvalidRequest),
        ([define(encoding=Encoding.PICKLE)], InvalidRequest),
        ([define(job=NewJob(after=(Dependency(job="x"),)))], InvalidRequest),
        ([define(parameters=["a" * 9000])], LimitExceeded),
        ([define(bundle="0" * 64)], BlobNotFound),
        ([define("taken")], Conflict),
        ([define("third"), define("fourth")], LimitExceeded),
    ],
)
async def test_a_rejected_deploy_changes_nothing(plane, monkeypatch, bad, error):
    monkeypatch.setattr(functions, "MAX_FUNCTIONS", 3)
    await deploy(plane, define("taken"), app="other")
    await deploy(plane, define("old"), define("older"))
    with pytest.raises(error):
        await deploy(plane, define("new"), *bad)
    assert [view.name for view in await plane.functions.functions(NAMESPACE)] == ["old", "older", "taken"]


async def test_blobs_are_referenced_until_the_next_deploy(plane):
    code, data = await plane.blobs.put(b"code"), await plane.blobs.put(b"data")
    with_input = define(bundle=code, job=NewJob(inputs=(InputFile(path="a", digest=data),)))
    for definitions, expected in [([with_input], {code, data}), ([define(bundle=code)], {code}), ([], set())]:
        await deploy(plane, *definitions)
        rows = await plane.database.read(Statement("refs", "SELECT digest FROM blob_refs"))
        assert {row[0] for row in rows} == expected


async def test_quotas_apply(plane):
    await deploy(plane, define())
    await plane.quotas.set(NAMESPACE, NAMESPACE, Quota(waiting=1))
    await call(plane, args=[1])
    with pytest.raises(QuotaExceeded):
        await call(plane, args=[1])
