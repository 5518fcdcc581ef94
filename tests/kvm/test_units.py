"""The systemd units of docs/how-to/service.md, exactly as printed."""

from pathlib import Path

import pytest

from tests.kvm.host import HYPERVISORS, SECONDS, blixard, documented_unit, is_listening, run
from tests.waiting import until

pytestmark = pytest.mark.timeout(1800)
# Each process stays below the limit, so only their sum exceeds it. They hold their memory until all have it.
EATERS = """
import os
from multiprocessing import Barrier
together = Barrier(4)
for _ in range(4):
    if os.fork() == 0:
        held = b"x" * (40 << 20)
        together.wait()
        os._exit(0)
raise SystemExit(bool(os.wait()[1]))
"""
OVER_THE_LIMIT = ("--memory", "100M", "--", "python3", "-S", "-c", EATERS)


@pytest.mark.parametrize("worker", HYPERVISORS, ids=["server", "worker"])
def test_a_system_unit_limits_a_job_as_a_whole(worker, services):
    done = blixard("run", "--label", f"hypervisor={worker}", *OVER_THE_LIMIT, check=False)
    assert "MemoryLimit" in done.stderr, done
    assert "together exceed" not in done.stderr, "the supervisor stopped the job, so it had no cgroup"
    assert (
        run("systemctl", "show", "--value", "-p", "NRestarts", "blixard", "blixard-worker").stdout.split() == ["0"] * 2
    )


def test_killing_a_worker_ends_its_vms_and_the_job_runs_again(services):
    def firecrackers():
        return run("pgrep", "--exact", "firecracker", check=False).stdout.split()

    earlier = set(firecrackers())
    options = ("--isolation", "maximum", "--label", "hypervisor=firecracker")
    job_id = blixard("submit", *options, "--", "sleep", "10").stdout.strip()
    killed = until(lambda: set(firecrackers()) - earlier, "the job's VM", patience=SECONDS) | earlier
    run("systemctl", "kill", "--kill-who=main", "--signal=KILL", "blixard-worker")
    until(lambda: not killed & set(firecrackers()), "the end of the worker's VMs", patience=SECONDS)
    blixard("wait", job_id)


def test_the_user_unit_runs_and_limits_jobs():
    run("useradd", "--create-home", "tester")
    unit = Path("/home/tester/.config/systemd/user/blixard.service")
    run("mkdir", "-p", unit.parent, "/home/tester/.local/bin", user="tester")
    run("ln", "-s", "/opt/blixard/bin/blixard", "/home/tester/.local/bin", user="tester")
    unit.write_text(documented_unit("~/.config/systemd/user/blixard.service"))
    run("loginctl", "enable-linger", "tester")

    def systemctl(*arguments, check=True):
        return run("systemctl", "--user", *arguments, user="tester", check=check)

    until(lambda: systemctl("daemon-reload", check=False).returncode == 0, "the user's systemd", patience=SECONDS)
    systemctl("set-environment", "BLIXARD_SERVER__PORT=3021")  # the system unit has the default port
    systemctl("enable", "--now", "blixard")
    until(lambda: is_listening(3021), "the server", patience=SECONDS)
    assert run("blixard", "run", "--", "echo", "hello", user="tester").stdout == "hello\n"
    done = run("blixard", "run", *OVER_THE_LIMIT, user="tester", check=False)
    assert "MemoryLimit" in done.stderr, done
    systemctl("stop", "blixard")
    assert systemctl("show", "--value", "-p", "Result", "blixard").stdout == "success\n"
