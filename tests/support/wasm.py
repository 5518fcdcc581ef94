"""Fixtures and assertions for the WebAssembly backend."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import msgspec
import pytest

from blixard.domain.outcome import AttemptError, Outcome, OutcomeKind
from blixard.domain.requirements import Isolation
from tests.integration.wasm_rig import WasmRig

both = pytest.mark.parametrize(
    "isolation", [Isolation.MINIMAL, pytest.param(Isolation.STANDARD, marks=pytest.mark.sandboxed)]
)


@pytest.fixture
def root() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="blixard-wasm-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture
async def rig(root: Path) -> AsyncIterator[WasmRig]:
    rig = WasmRig(root)
    await rig.backend.start()
    yield rig
    await rig.backend.stop()


def error_of(outcome: Outcome) -> AttemptError:
    assert outcome.error is not None, outcome
    return outcome.error


def value_of(outcome: Outcome) -> object:
    assert outcome.kind is OutcomeKind.COMPLETED, outcome
    assert outcome.result is not None
    return msgspec.json.decode(outcome.result)


async def still_works(rig: WasmRig) -> None:
    assert value_of(await rig.call("hostile.wat", "fine")) == 42
