"""The warning about a schedule on a host without sandboxes."""

from unittest.mock import AsyncMock, Mock

import pytest

from blixard.cli.run.missing_sandbox import warn_missing_sandbox
from blixard.domain.payload import CommandPayload
from blixard.domain.requirements import Isolation, JobRequirements, WorkerType
from blixard.domain.rules.placement import APP_LABEL, NO_SANDBOX
from blixard.domain.spec import JobSpec
from blixard.domain.worker import SessionState, WorkerOffer

MAC = WorkerOffer(capabilities={WorkerType.PROCESS: (Isolation.MINIMAL,)}, labels={NO_SANDBOX: "requires Linux"})
LINUX = WorkerOffer(capabilities={WorkerType.PROCESS: (Isolation.STANDARD,)})
APP = WorkerOffer(capabilities=LINUX.capabilities, labels={APP_LABEL: "shop"})


@pytest.mark.parametrize(
    ("offers", "isolation", "warns"),
    [
        ([MAC, APP], Isolation.STANDARD, True),
        ([MAC], Isolation.MINIMAL, False),
        ([MAC, LINUX], Isolation.STANDARD, False),
        ([], Isolation.STANDARD, False),
    ],
)
async def test_warning(offers, isolation, warns, capsys):
    workers = [Mock(offer=offer, state=SessionState.ONLINE) for offer in offers]
    spec = JobSpec(name="a", payload=CommandPayload(argv=("true",)), requirements=JobRequirements(isolation=isolation))

    await warn_missing_sandbox(Mock(workers=AsyncMock(return_value=workers)), spec)

    assert ("requires Linux" in capsys.readouterr().err) is warns
