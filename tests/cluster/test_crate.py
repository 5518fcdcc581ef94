"""The tests of the binding's Rust code."""

import importlib.metadata
import re

import blixard_hiqlite
import pytest

from blixard.core.cluster.binding import PACKAGE
from tests.cluster.crate import run_cargo_test


@pytest.mark.timeout(1200)  # With an empty cache, this compiles the engine too.
def test_cargo_test_passes():
    output = run_cargo_test()
    assert re.search(r"^test codec::.* ok$", output, re.MULTILINE)
    assert "Running tests/log.rs" in output
    assert "Running tests/messages.rs" in output


def test_the_version_names_the_revision():
    assert importlib.metadata.version(PACKAGE) == f"0.{blixard_hiqlite.REVISION}.0"
