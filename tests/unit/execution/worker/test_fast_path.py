"""The worker's fast path runs the same execution as the ordinary one, and skips no preparation."""

from __future__ import annotations

import msgspec
import pytest

from blixard.domain.grants import Grants
from blixard.domain.image import Image
from blixard.domain.network.host import PIP
from blixard.domain.requirements import Isolation
from blixard.domain.spec import JobSpec
from blixard.execution.worker.attempt_runner import PREPARED_FIELDS, needs_preparation
from blixard.testing.fake_backend import FakeBackend
from tests.unit.execution.worker.fakes import BulkFakeBackend, FakeGateway, command_spec, running

NEEDS_PREPARATION = {"at_most_once": True, "grants": Grants(hosts=(PIP,)), "stdin": True}
CACHED = {"image", "payload"}
"""The fast path applies once what these fields refer to is on the worker."""
NEEDS_NONE = {
    "clean_environment",
    "cleanup",
    "environment",
    "expires",
    "grace",
    "heartbeat_timeout",
    "limits",
    "max_output_bytes",
    "name",
    "nice",
    "queue",
    "requirements",
    "retry",
    "secrets",
    "share",
    "tags",
    "timeout",
    "total_timeout",
    "wait_for_quota",
    "warm",
    "workflow",
}


def test_every_field_of_a_spec_is_classified():
    assert sorted([*NEEDS_PREPARATION, *CACHED, *NEEDS_NONE]) == sorted(JobSpec.__struct_fields__), (
        "if AttemptRunner.execute prepares the new field, add it to PREPARED_FIELDS; otherwise, to NEEDS_NONE"
    )
    assert NEEDS_PREPARATION.keys() == PREPARED_FIELDS.keys()


@pytest.mark.parametrize("field", NEEDS_PREPARATION)
def test_a_prepared_field_excludes_the_fast_path(field):
    assert not needs_preparation(command_spec())
    assert needs_preparation(msgspec.structs.replace(command_spec(), **{field: NEEDS_PREPARATION[field]}))


async def test_both_paths_run_the_same_execution(tmp_path):
    spec = msgspec.structs.replace(
        command_spec(isolation=Isolation.STANDARD), secrets=("KEY",), environment={"UV_HTTP_RETRIES": "5"}
    )
    executions = []
    for backend in (FakeBackend(), BulkFakeBackend()):
        gateway = FakeGateway()
        gateway.secrets["KEY"] = "value"
        async with running(tmp_path, gateway, backend):
            gateway.submit("a", spec=spec)
            await gateway.until_ended("a")
        executions.append(msgspec.structs.replace(backend.executed[0], output=None, must_wait=None))
    ordinary, fast = executions
    assert fast == ordinary
    assert fast.spec.environment.items() >= {"KEY": "value", "PIP_RETRIES": "1", "UV_HTTP_RETRIES": "5"}.items()


async def test_an_unexpected_error_from_the_images_costs_one_job_only(tmp_path):
    def create_images():
        raise ModuleNotFoundError("an installer has removed it")

    gateway = FakeGateway()
    async with running(tmp_path, gateway, BulkFakeBackend(), create_images=create_images):
        gateway.submit("bad", spec=msgspec.structs.replace(command_spec(), image=Image(python="3.11")))
        gateway.submit("good")
        await gateway.until_ended("bad", "good")
    assert (gateway.kind("bad"), gateway.kind("good")) == ("lost", "completed")
