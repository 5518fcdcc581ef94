"""Runs ``case.py:job`` of a directory in each kind of sandbox, and prints the results as JSON.

It runs in the interpreter that has the libraries: ``python library_driver.py DIRECTORY [--network] [--images]``.
"""

import asyncio
import itertools
import json
import sys
import sysconfig
from pathlib import Path

import msgspec

from blixard.config.settings import ImageSettings
from blixard.domain.grants import Grants
from blixard.domain.image import Image
from blixard.domain.lease import AttemptRef
from blixard.domain.payload import FunctionPayload
from blixard.domain.requirements import Isolation, JobRequirements
from blixard.domain.spec import JobSpec
from blixard.execution.backends.contract import BackendSettings, Execution, OutputStream
from blixard.execution.backends.sandbox.backend import SandboxBackend
from blixard.execution.backends.sandbox.plan import IMAGE

MODES = {"fresh": False, "warm": True, "fork": "fork"}
JOBS = 3
numbers = itertools.count()


class WaitingBackend(SandboxBackend):
    """Lets jobs wait for all preloaded libraries, so that it is known which job is the first to find them."""

    def _build_python_launch(self, execution, **options):
        return msgspec.structs.replace(super()._build_python_launch(execution, **options), awaits_libraries=True)


class Observer:
    stderr = ""

    def started(self, at): ...
    def called(self, call): ...

    def output(self, at, stream, data):
        if stream is OutputStream.STDERR:
            self.stderr += bytes(data).decode(errors="replace")


async def make_images(directory, settings):
    """Return an image for each way to start its Python. It has this interpreter's libraries, without a download."""
    # Unlike the backends, these need Python 3.15, which some of the libraries lack a build for.
    from blixard.execution.images.cache import ImageCache
    from blixard.execution.images.contract import ImageRequest

    cache = ImageCache(directory / "images", ImageSettings(), settings)
    image = await cache.pin(ImageRequest(namespace="default", image=Image(), needs_python=True), lambda *_: None)
    site_packages = Path(image.python.site_packages.replace(IMAGE, image.files))
    (site_packages / "libraries.pth").write_text(sysconfig.get_path("purelib"))
    executed = msgspec.structs.replace(image.python, site_packages=None)
    return {"switch-": image, "execute-": msgspec.structs.replace(image, python=executed)}


async def run_job(backend, spec, code, image):
    ref, observer = AttemptRef("default", f"job_{next(numbers)}", 1), Observer()
    execution = Execution(ref=ref, spec=spec, arguments=b"[[],{}]", blobs={"code": code}, image=image)
    outcome = await backend.execute(execution, observer)
    report = json.loads(bytes(outcome.result)) if outcome.result else {"error": outcome.error.type}
    return report | {"stderr": observer.stderr + ((outcome.error and outcome.error.traceback) or "")}


async def main(directory, network, has_images):
    (directory / "scratch").mkdir()
    backend = WaitingBackend(BackendSettings(scratch=directory / "scratch", slots=1))
    await backend.start()
    results = {}
    try:
        images = await make_images(directory, backend.settings) if has_images else {"": None}
        for (way, image), (mode, warm) in itertools.product(images.items(), MODES.items()):
            spec = JobSpec(
                name=mode,
                payload=FunctionPayload(function="case:report", bundle="code"),
                requirements=JobRequirements(isolation=Isolation.STANDARD, memory_mb=2048),
                grants=Grants(network=network),
                timeout=60.0,
                warm=warm,
            )
            results[way + mode] = [await run_job(backend, spec, directory / "code", image) for _ in range(JOBS)]
    finally:
        await backend.stop()
    print(json.dumps(results))


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), "--network" in sys.argv, "--images" in sys.argv))
