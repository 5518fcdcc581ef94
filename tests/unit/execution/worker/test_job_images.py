"""What becomes of an attempt whose script header cannot be installed."""

from unittest.mock import AsyncMock, Mock

import pytest

from blixard.domain.image import Image
from blixard.domain.outcome import OutcomeKind
from blixard.domain.payload import CommandPayload
from blixard.domain.rules.run_age import RunAge
from blixard.domain.spec import JobSpec
from blixard.errors import ImageBuildFailed, ImageUnavailable
from blixard.execution.worker import job_images


def hold(age):
    header = Image(packages=["absent"], if_missing=True)
    held = Mock(blobs={})
    held.called = Mock()  # A mock has a flag of this name.
    held.claim.age = age
    held.resolved.spec = JobSpec(name="job", payload=CommandPayload(argv=("true",)), image=header)
    return held


async def pin(held, error):
    return await job_images.JobImages(Mock(pin=AsyncMock(side_effect=error)), Mock()).pin(held)


async def test_a_failed_build_fails_the_job():
    with pytest.raises(ImageBuildFailed, match="no solution"):
        await pin(hold(RunAge.CURRENT), ImageBuildFailed("no solution"))


async def test_an_unreachable_index_postpones_the_job(monkeypatch):
    monkeypatch.setattr(job_images, "RELEASE_DELAY", 0)
    outcome = await pin(hold(RunAge.CURRENT), ImageUnavailable("the index is down"))
    assert outcome.kind is OutcomeKind.RELEASED


@pytest.mark.parametrize("error", [ImageBuildFailed("no solution"), ImageUnavailable("the index is down")])
async def test_a_job_of_an_earlier_release_still_runs(error):
    held = hold(RunAge.STORED_EARLIER)
    assert await pin(held, error) is None
    assert b"runs without the packages in its script header" in held.output.call_args.args[2]
