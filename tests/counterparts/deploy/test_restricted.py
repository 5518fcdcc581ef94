"""The first job in a container with Podman's defaults, and the fixes that its error suggests."""

import json
import re
import shlex

import pytest

from tests.waiting import until


@pytest.mark.parametrize("user", ["0", "10001"])
def test_both_suggested_fixes_work(host, image, user):
    (host.directory / "job.py").write_text("import os; print(os.getcwd())")
    start = ("run", "--network=none", f"--user={user}", f"--volume={host.directory}/job.py:/app/job.py:ro")
    job = (image, "run", "/app/job.py")
    error = host.run("podman", *start, *job, check=False).stderr
    found = re.search(r"not permitted.*`blixard (.+?)` as (\S+).*`podman run (.+?)`.* (\S+=minimal)", error, re.DOTALL)
    assert found, error
    doctor, file, options, setting = found.groups()
    (host.directory / file).write_text(host.podman(*start, image, *doctor.split()))
    assert host.podman(*start, *shlex.split(options), *job) == "/work"
    assert "/scratch/" in host.podman(*start, f"--env={setting}", *job)


def test_a_worker_offers_the_limits_of_its_container(host, image):
    name = host.podman("run", "--detach", "--network=none", "--cpus=1", "--memory=700m", image, "serve")
    until(lambda: "opened session" in host.logs(name))
    (worker,) = json.loads(host.podman("exec", name, "blixard", "workers", "--json"))
    assert [worker["offer"][key] for key in ("cpus", "slots", "memory_mb")] == [1, 1, 700]
