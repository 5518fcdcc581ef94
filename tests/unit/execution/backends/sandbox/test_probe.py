"""Hosts that lack something, made real: the probe runs in a process from which it has been taken away."""

from __future__ import annotations

import errno
import json
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from blixard.execution.backends.sandbox import probe as probing
from blixard.execution.backends.sandbox.probe import probe, suggest_fix

WITHOUT_CALLS = """
import json, struct, sys
from blixard.execution.backends.sandbox import kernel, seccomp
from blixard.execution.backends.sandbox.syscalls import Rule
names, error = json.loads(sys.argv[1]), int(sys.argv[2])
program = seccomp.assemble(seccomp.host_architecture(), [Rule(name, error) for name in names])
kernel.prctl(kernel.PR_SET_NO_NEW_PRIVS, 1)
seccomp.install(b"".join(struct.pack("=HBBI", *one) for one in program))
"""
OLD_KERNEL = """
import os
os.uname = lambda real=os.uname(): os.uname_result((*real[:2], "5.4.0-1", *real[3:]))
"""
TRY = """
import msgspec
from blixard.execution.backends.sandbox.probe import probe_in_process
print(msgspec.json.encode(probe_in_process()).decode())
"""
START = """
import asyncio, tempfile
from pathlib import Path
from blixard.execution.backends.contract import BackendSettings
from blixard.execution.backends.sandbox import backend, probe
from blixard.errors import NotSupportedHere
backend.probe = probe.probe_in_process
async def main():
    with tempfile.TemporaryDirectory() as scratch:
        made = backend.SandboxBackend(BackendSettings(scratch=Path(scratch)))
        info = made.info()
        print(sorted(info.runtimes), sorted(info.isolations), dict(info.missing), list(info.notes))
        try:
            await made.start()
            print("started")
        except NotSupportedHere as error:
            print("refused:", error)
        await made.stop()
asyncio.run(main())
"""


def run(source: str, *words: str) -> str:
    done = subprocess.run([sys.executable, "-c", source, *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def findings_of(source: str, *words: str) -> str | None:
    return json.loads(run(source + TRY, *words))


def test_this_host_has_no_obstacle() -> None:
    assert probe() is None


def test_a_host_without_user_namespaces_is_told_with_the_fix() -> None:
    found = findings_of(WITHOUT_CALLS, '["unshare"]', "1")
    assert found is not None
    assert found.startswith("unshare: Operation not permitted; ")
    assert "--profile seccomp" in found or "sysctl" in found


def test_a_host_that_is_out_of_namespaces_is_told() -> None:
    found = findings_of(WITHOUT_CALLS, '["unshare"]', "28")
    assert found is not None
    assert "No space left" in found


def test_a_shortage_of_processes_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """The answer holds for as long as a worker lives."""
    reason = f"fork: {os.strerror(errno.EAGAIN)}"
    answers = iter([reason, reason, None])

    def answer(*_words: object, **_options: object) -> subprocess.CompletedProcess[bytes]:
        return subprocess.CompletedProcess([], 0, msgspec.json.encode(next(answers)))

    monkeypatch.setattr(subprocess, "run", answer)
    monkeypatch.setattr(probing, "INITIAL_BACKOFF_SECONDS", 0.0)
    assert probe.__wrapped__() is None


@pytest.mark.parametrize("name", ["mount_setattr", "move_mount", "openat2"])
def test_an_old_kernel_is_told(name: str) -> None:
    found = findings_of(WITHOUT_CALLS + OLD_KERNEL, json.dumps([name]), "38")
    assert found is not None
    assert "Linux 5.12 or later is required" in found


def test_a_backend_refuses_to_start_where_nothing_works() -> None:
    said = run(WITHOUT_CALLS + START, '["unshare"]', "1").replace('"', "'")  # repr() chooses the quotes
    assert said.startswith("[] [] {<Isolation.STANDARD: 'standard'>: 'unshare: Operation not permitted")
    assert "refused: sandbox: unshare: Operation not permitted" in said
    assert "started" not in said


def test_a_host_that_ends_jobs_first_anyway_is_no_obstacle() -> None:
    """As in a pod of Kubernetes: the score is at its highest, and nobody there may lower it."""
    words = f"exec setpriv --bounding-set -sys_resource {shlex.join([sys.executable, '-c', TRY])}"
    done = subprocess.run(
        ["/bin/sh", "-c", f"echo 1000 >/proc/self/oom_score_adj; {words}"], capture_output=True, text=True, check=True
    )
    assert json.loads(done.stdout) is None


HANG = """
import os, time
from blixard.execution.backends.sandbox.probe import kill_processes_on_exit
with kill_processes_on_exit(60):
    for _ in range(2):
        if os.fork() == 0:
            os.setsid()
    os.write(1, b"%d\\n" % os.getpid())
    time.sleep(600)
"""


@pytest.mark.parametrize("number", [signal.SIGALRM, signal.SIGTERM])
def test_a_probe_that_does_not_end_leaves_no_process(number: signal.Signals) -> None:
    """Its time is over, or its worker is."""
    with subprocess.Popen([sys.executable, "-c", HANG], stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as trial:
        assert trial.stdout is not None
        started = [int(trial.stdout.readline()) for _ in range(4)]
        trial.send_signal(number)
        assert b"TimeoutError" in trial.stdout.read()  # which ends when the last of them has closed it
    assert not [pid for pid in started if Path(f"/proc/{pid}").exists()]


@pytest.mark.parametrize(
    ("settings", "reason", "fix"),
    [
        (
            {"_APPARMOR": "1", "_PROFILE": "unconfined"},
            "write: Operation not permitted",
            "apparmor_restrict_unprivileged",
        ),
        (
            {"_APPARMOR": "1", "_PROFILE": "unconfined"},
            "mount: Permission denied (/)",
            "apparmor_restrict_unprivileged",
        ),
        ({"_APPARMOR": "1", "_PROFILE": "docker-default (enforce)"}, "mount: Permission denied (/)", "--security-opt"),
        ({"_APPARMOR": "0", "_PROFILE": "docker-default (enforce)"}, "mount: Permission denied (/)", "--security-opt"),
    ],
)
def test_what_refuses_namespaces_is_named(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, settings: dict[str, str], reason: str, fix: str
) -> None:
    """Whoever the worker is: jobs of root are ordinary users, too."""
    monkeypatch.setattr("blixard.execution.backends.sandbox.profiles.find_engine", lambda: None)
    for name, value in settings.items():
        (tmp_path / name).write_text(f"{value}\n")
        monkeypatch.setattr(probing, name, tmp_path / name)
    for user in (0, 1000):
        monkeypatch.setattr(os, "geteuid", lambda user=user: user)
        assert fix in suggest_fix(reason)


TWO_FAILURES = """
import os
from blixard.execution.backends.sandbox import probe
def step(_):
    if os.fork() == 0:
        raise BrokenPipeError(32, "Broken pipe")
    raise probe.SandboxFailed("the cause")
print(probe._try_in_child(step))
"""


def test_broken_pipe_is_not_a_cause() -> None:
    assert subprocess.check_output([sys.executable, "-c", TWO_FAILURES], text=True) == "the cause\n"
