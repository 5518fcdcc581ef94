"""Our numbers of system calls against the headers of the kernel, also for the machine that is not at hand."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from blixard.execution.backends.sandbox.init_program import _NUMBERS, CALLS
from blixard.execution.backends.sandbox.kernel import _BY_MACHINE
from blixard.execution.backends.sandbox.syscalls import NUMBERS, Architecture
from blixard.server.api.serve import _SCHED_SETATTR

HEADERS = {  # 64-bit ARM has the generic numbers
    Architecture.AARCH64: "/usr/include/asm-generic/unistd.h",
    Architecture.X86_64: "/usr/include/x86_64-linux-gnu/asm/unistd_64.h",
}
STARTED = ("setgroups", "setresgid", "setresuid", "rt_sigaction", "prctl", "read", "exit")
"""The calls of a sandbox's first process."""


@pytest.mark.integration  # needs the kernel's headers
@pytest.mark.parametrize("machine", Architecture)
def test_they_are_the_kernel_s(machine: Architecture) -> None:
    header = Path(HEADERS[machine]).read_text()  # of Debian's linux-libc-dev
    defined = re.findall(r"^#define __NR(?:3264)?_(\w+)\s+(\d+)$", header, re.MULTILINE)
    numbers = {name: int(number) for name, number in defined}
    newest = max(numbers.values())
    ours = {name: number for name, number in NUMBERS[machine].items() if number <= newest}
    assert ours == {name: numbers.get(name) for name in ours}
    kernel = ("pivot_root", "keyctl", "capset", "seccomp", "clone")
    assert _BY_MACHINE[machine] == tuple(numbers[name] for name in kernel)
    assert [pair[_NUMBERS[machine]] for pair, _ in CALLS] == [numbers[name] for name in STARTED]
    assert _SCHED_SETATTR[machine] == numbers["sched_setattr"]
