"""Kernels without pidfds. tests/counterparts/hosts runs jobs on a real one."""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess
import sys

import pytest

from blixard.domain.requirements import Isolation
from blixard.execution.backends.leftover_processes import has_exited
from blixard.execution.backends.wasm import host
from blixard.execution.backends.wasm.confinement import probe
from blixard.execution.backends.wasm.messages import ModuleLimits
from tests.waiting import PATIENCE


@pytest.fixture(autouse=True)
def _no_pidfds(monkeypatch):
    def refuse(_pid, _flags=0):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(os, "pidfd_open", refuse, raising=False)


def test_exit_is_noticed():
    with subprocess.Popen(["sh"], stdin=subprocess.PIPE) as child:
        assert not has_exited(child.pid)
        child.kill()
        assert has_exited(child.pid, PATIENCE)
    assert has_exited(child.pid)


def test_wasm_is_offered():
    assert Isolation.MINIMAL in probe().isolations


async def test_wasm_process_is_killed_and_reaped(monkeypatch):
    program = "import os, runpy; os.pidfd_open = lambda _: os.dup(-1); runpy.run_module(%r, run_name='__main__')"
    monkeypatch.setattr(host, "module_command", lambda module: [sys.executable, "-c", program % module])
    zygote = host.ZygoteHost(fuel=False, lock_fd=None)
    try:
        child = zygote.spawn(ModuleLimits())
        child.kill()
        assert await asyncio.wait_for(asyncio.shield(child.gone), PATIENCE) == host.KILLED
        assert child.pid
        assert zygote.pid
    finally:
        await zygote.stop()
