"""Run a job in a temporary store, so that `blixard doctor` reports what really happens on this host."""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

import msgspec

from blixard.client.links.link import ClientMode
from blixard.config.settings import ServerSettings, Settings, StorageSettings, VmSettings, WorkerSettings
from blixard.domain.job import NewJob
from blixard.domain.payload import FunctionPayload
from blixard.domain.requirements import Isolation, JobRequirements, WorkerType
from blixard.domain.retry import RetryPolicy
from blixard.domain.spec import JobSpec
from blixard.embedded.client import EmbeddedClient
from blixard.errors import NotSupportedHere

TRIAL_SECONDS = 60.0
"""The job usually takes about a second."""


async def run_trial_job(settings: Settings, isolation: Isolation) -> None:
    """Run a Python function. Raises ``BlixardError`` if it fails, and ``OSError`` without a temporary directory."""
    spec = JobSpec(
        name="doctor",
        payload=FunctionPayload(function="platform:python_version"),
        requirements=JobRequirements(isolation=isolation),
        retry=RetryPolicy(max_lost=0),
    )
    with tempfile.TemporaryDirectory(prefix="blixard-doctor-") as directory:
        trial_settings = _make_trial_settings(settings, Path(directory))
        client = EmbeddedClient(trial_settings, notify=lambda _: None, mode=ClientMode.SHORT_LIVED)
        try:
            async with asyncio.timeout(TRIAL_SECONDS), client:
                job_id = await client.submit(spec, NewJob(id="doctor", arguments=msgspec.Raw(b"[[], {}]")))
                result = await client.result(job_id)
        except TimeoutError:
            hint = "check whether this host is overloaded, and try again"
            raise NotSupportedHere(f"it did not finish within {TRIAL_SECONDS:g} s", hint=hint) from None
    if result.error is not None:
        raise NotSupportedHere(f"{result.error.type}: {result.error.message}", hint=result.error.hint)


def _make_trial_settings(settings: Settings, directory: Path) -> Settings:
    """Keep only the settings of a job's limits. Others may name the user's store, server, bucket or logs."""
    return Settings(
        sandbox=settings.sandbox,
        worker=WorkerSettings(types=(WorkerType.PROCESS.value,), slots=1),
        server=ServerSettings(shutdown_grace=1.0),
        storage=StorageSettings(data_dir=directory, reserve=0),
        vm=VmSettings(skip=True),
    )
