"""The variables of a process that becomes a job's."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from blixard.execution.backends import environment
from blixard.execution.backends.environment import replace_environment


def test_a_process_has_the_variables_that_it_takes_on_and_no_others() -> None:
    wanted = {"PATH": os.environ["PATH"], "NAME": "Zoë", "BYTES": os.fsdecode(b"\xff"), "EMPTY": ""}
    program = (
        "import os, subprocess, sys; from blixard.execution.backends.environment import replace_environment; "
        f"replace_environment({wanted!r}); assert dict(os.environ) == {wanted!r}; os.environ['LATER'] = '1'; "
        "del os.environ['EMPTY']; "
        "sys.stdout.buffer.write(subprocess.run(['env', '-0'], stdout=subprocess.PIPE, check=True).stdout)"
    )
    words = [sys.executable, "-X", "utf8", "-c", program]
    said = subprocess.run(words, env={**os.environ, "OLD": "1"}, stdout=subprocess.PIPE, check=True).stdout
    found = {os.fsdecode(line) for line in said.split(b"\0") if line}
    assert found == {f"PATH={wanted['PATH']}", "NAME=Zoë", f"BYTES={wanted['BYTES']}", "LATER=1"}


@pytest.mark.parametrize("name", ["", "A=B", "A\0B"])
def test_a_name_that_no_variable_can_have_is_refused(name: str) -> None:
    before = dict(os.environ)
    with pytest.raises((ValueError, OSError)):
        replace_environment({**before, name: "1"})
    assert dict(os.environ) == before


def test_an_older_mac_gets_a_locale_that_it_has(tmp_path, monkeypatch):
    monkeypatch.setattr(environment, "IS_MACOS", True)
    for name in ("en_US.UTF-8", "C.UTF-8"):
        (tmp_path / name).mkdir()
        assert environment._choose_locale(str(tmp_path)) == name
