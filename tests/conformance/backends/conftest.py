from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import pytest_asyncio

from blixard.execution.backends.contract import BackendSettings
from tests.without_sandboxes import find_obstacle

from .harness import BackendHarness, Capability, Rig, load_harnesses

HARNESSES = load_harnesses()
DEFAULT_TIER = ("sandbox-script", "process-script", "sandbox-command")
"""The default tier runs each test on the first of these harnesses that can run it on this host."""
OTHER_PAYLOADS_IN_CLONES = ("microvm-script", "microvm-wasm")
"""Each job costs seconds under emulation. microvm-command also tests clones, and microvm-service also tests scripts."""
SPECIFIC = {
    "app": {Capability.FUNCTIONS, Capability.CALLS, Capability.BULK},
    "microvm-script": set(),
    "microvm-service": {Capability.CALLS},
    "microvm-wasm": set(),
    "sandbox-fork": {Capability.FUNCTIONS},
    "sandbox-warm": {Capability.FUNCTIONS, Capability.WARM},
}
"""On these harnesses, CI runs only guards and the tests that require one of these capabilities."""
OTHER_LEVELS = {
    "microvm-command": "sandbox-command",
    "process-command": "sandbox-command",
    "wasm-minimal": "wasm-standard",
}
"""Harnesses that repeat another at a different isolation level. CI repeats only guards and ``every_level`` tests."""
DISK_MB = 128
"""What a job may write for itself.

Less than usual, since some tests fill it: a virtual machine would send gigabytes.
"""


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "requires(*capabilities): runs on the harnesses that have all of these")
    config.addinivalue_line("markers", "only_on(*names): brings its own payload, which only these harnesses run")
    config.addinivalue_line("markers", "any_payload: the kind of payload does not matter, so clones run only commands")
    config.addinivalue_line("markers", "guard: tests confinement, so CI runs it on every harness")
    config.addinivalue_line("markers", "every_level: CI runs it at every isolation level")


def is_release(name: str, fitting: set[str], wanted: set[Capability], markers: set[str]) -> bool:
    """Return whether CI leaves a test out on one of the harnesses that fit it."""
    if "guard" in markers:
        return False
    if name in SPECIFIC:
        return not wanted & SPECIFIC[name]
    return OTHER_LEVELS.get(name) in fitting and "every_level" not in markers


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Every test runs on every harness that has what it requires; which ones lack it stands in
    ``BackendHarness.lacks``.
    """
    if "harness" not in metafunc.fixturenames:
        return
    wanted: set[Capability] = set()
    for mark in metafunc.definition.iter_markers("requires"):
        wanted.update(mark.args)
    redundant = OTHER_PAYLOADS_IN_CLONES if metafunc.definition.get_closest_marker("any_payload") else ()
    only = metafunc.definition.get_closest_marker("only_on")
    markers = {mark.name for mark in metafunc.definition.iter_markers()}
    fitting = [
        harness
        for harness in HARNESSES
        if wanted <= harness.capabilities
        and harness.name not in redundant
        and (only is None or harness.name in only.args)
        and not any(part in metafunc.definition.nodeid for parts in harness.differs.values() for part in parts)
    ]
    names = {harness.name for harness in fitting}
    preferred = ("process-script", *DEFAULT_TIER) if find_obstacle() else DEFAULT_TIER
    default = next((name for name in preferred if name in names), None)
    cases = []
    for harness in fitting:
        marks = [] if harness.name == default else [pytest.mark.integration]
        if is_release(harness.name, names, wanted, markers):
            marks.append(pytest.mark.release)
        cases.append(pytest.param(harness, marks=marks, id=harness.name))
    metafunc.parametrize("harness", cases, scope="module")


def pytest_itemcollected(item: pytest.Item) -> None:
    """All tests of a file run in one event loop: that of the backend that they share."""
    if item.get_closest_marker("asyncio"):
        item.add_marker(pytest.mark.asyncio(loop_scope="module"), append=False)


@pytest.fixture(scope="module", autouse=True)
def _secret() -> Iterator[None]:
    """Put into the worker's environment what no job may inherit."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("BLIXARD_TEST_SECRET", "must not be inherited")
        yield


@pytest.fixture(scope="module")
def shared_root(harness: BackendHarness) -> Iterator[Path]:
    """A directory that outlives the shared backend. Unlike pytest's own (mode 0700), sandboxed jobs can reach it."""
    with tempfile.TemporaryDirectory(prefix="backend-suite-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture
def root(shared_root: Path) -> Path:
    """The files of one test. They outlive it, because an executor that is still starting copies its bundle there."""
    directory = Path(tempfile.mkdtemp(dir=shared_root))
    directory.chmod(0o755)
    return directory


def make_settings(harness: BackendHarness, root: Path) -> BackendSettings:
    scratch = root / "scratch"
    scratch.mkdir(mode=0o700)
    return BackendSettings(scratch=scratch, slots=2, grace_seconds=3.0, disk_mb=DISK_MB, **harness.settings)


@asynccontextmanager
async def started(harness: BackendHarness, root: Path, settings: BackendSettings) -> AsyncIterator[Rig]:
    backend = harness.create(settings)
    await backend.start()
    try:
        yield Rig(harness, backend, root, settings)
    finally:
        await backend.stop()


@pytest.fixture
def settings(harness: BackendHarness, root: Path) -> BackendSettings:
    """Return those of a backend that only one test uses."""
    return make_settings(harness, root)


@pytest_asyncio.fixture(loop_scope="module")
async def own_rig(harness: BackendHarness, root: Path, settings: BackendSettings) -> AsyncIterator[Rig]:
    """For a test that stops its backend, or leaves it unfit for the next one."""
    async with started(harness, root, settings) as rig:
        yield rig


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_rig(harness: BackendHarness, shared_root: Path) -> AsyncIterator[Rig]:
    async with started(harness, shared_root, make_settings(harness, shared_root)) as rig:
        yield rig


@pytest_asyncio.fixture(loop_scope="module")
async def rig(harness: BackendHarness, root: Path, shared_rig: Rig) -> AsyncIterator[Rig]:
    """The tests of a file share a backend, as the jobs of a worker do."""
    rig = Rig(harness, shared_rig.backend, root, shared_rig.settings)
    yield rig
    await rig.end_all()
