"""The tests of the binding's Rust code."""

import re

import pytest

from tests.cluster.crate import run_cargo_test


@pytest.mark.timeout(1200)  # With an empty cache, this compiles the engine too.
def test_cargo_test_passes():
    assert re.search(r"^test codec::.* ok$", run_cargo_test(), re.MULTILINE)
