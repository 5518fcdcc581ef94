"""Kernels without pidfds. tests/counterparts/hosts runs jobs on a real one."""

from __future__ import annotations

import errno
import os
import subprocess

import pytest

from blixard.domain.requirements import Isolation
from blixard.execution.backends.leftover_processes import has_exited
from blixard.execution.backends.wasm.confinement import probe
from tests.waiting import PATIENCE


@pytest.fixture(autouse=True)
def _no_pidfds(monkeypatch):
    def refuse(_pid):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(os, "pidfd_open", refuse, raising=False)


def test_exit_is_noticed():
    with subprocess.Popen(["sh"], stdin=subprocess.PIPE) as child:
        assert not has_exited(child.pid)
        child.kill()
        assert has_exited(child.pid, PATIENCE)
    assert has_exited(child.pid)


def test_wasm_is_refused():
    info = probe()
    assert not info.isolations
    assert "pidfds" in info.missing[Isolation.MINIMAL]
