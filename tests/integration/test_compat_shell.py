"""The shell scripts that were written for earlier releases still work."""

import pytest

from tests.integration.compat_rig import COMPAT, check_program


@pytest.mark.timeout(600)
@pytest.mark.parametrize("program", sorted(path.name for path in COMPAT.glob("programs/*.sh")))
def test_program_works(program: str) -> None:
    check_program(program)
