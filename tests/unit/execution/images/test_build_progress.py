import asyncio
from unittest.mock import Mock

import pytest

from blixard.config.settings import Settings
from blixard.domain.image import Image
from blixard.execution.backends.contract import BackendSettings
from blixard.execution.images.build import ImageTarget, JobImageBuilder
from blixard.execution.images.contract import ImageRequest
from blixard.execution.images.store import ImageDirectory


async def test_a_build_reports_when_it_gets_its_turn(tmp_path):
    directory, reported = ImageDirectory(tmp_path / "images"), []
    builder = JobImageBuilder(directory, Settings().images, BackendSettings(scratch=tmp_path), Mock())
    # The missing file ends the build before its first step.
    request = ImageRequest(namespace="default", image=Image(lock="0" * 64), lock=tmp_path / "missing")
    other = directory.lock_builds("default")
    build = asyncio.create_task(builder.build(request, ImageTarget("key", None), reported.append, resolves=False))
    await asyncio.wait([build], timeout=0)
    assert reported == []
    other.release()
    with pytest.raises(FileNotFoundError):
        await build
    assert reported == ["starting"]
