"""``python -m tests.support.restricted CALL ARGUMENT...`` runs Python with a system call denied."""

from __future__ import annotations

import os
import sys

from blixard.execution.backends.sandbox import kernel, seccomp
from blixard.execution.backends.sandbox.syscalls import RULES, Rule

if __name__ == "__main__":
    name = sys.argv[1]
    cases = next(rule.cases for rule in RULES if rule.name == name)  # a plain fork stays allowed
    kernel.prctl(kernel.PR_SET_NO_NEW_PRIVS, 1)
    seccomp.install(seccomp.compile_filter(seccomp.host_architecture(), [Rule(name, cases=cases)]))
    os.execv(sys.executable, [sys.executable, *sys.argv[2:]])
