"""The unchanged Compose file on Docker Engine, with the commands of the guide."""

import json

import pytest

from tests.counterparts.engines.jobs import FOUR_PROCESSES, Jobs
from tests.support.manual import Section


@pytest.fixture(scope="module")
def stack(guest, checkout):
    (logging,) = Section("containers.md", "Rotate the logs").blocks[0]
    guest.write("/etc/docker/daemon.json", json.dumps(json.loads(logging) | {"data-root": "/mnt/docker"}))
    print(guest.run("systemctl start docker; docker load --input /mnt/images.tar; docker --version; uname -r"))
    guest.fill_layer("/mnt/docker/overlay2/*/diff")
    commands = Section("containers.md", "Docker Compose").blocks[0]
    output = guest.run("\n".join([f"cd {checkout}", *commands, "echo $BLIXARD_SERVER $BLIXARD_TOKEN"]))
    *lines, client = output.splitlines()
    assert "hello" in lines, output
    return Jobs(guest, *client.split())


def test_defaults(guest, stack):
    stack.check_sandbox("unconfined")
    stack.check_completes(stack.submit(FOUR_PROCESSES))
    guest.wait_until("docker inspect -f '{{.State.Health.Status}}' blixard-server-1 | grep -x healthy")
    assert "max-size" in guest.run("docker inspect -f '{{.HostConfig.LogConfig}}' blixard-server-1")


def test_profile_and_memory_limit(guest, checkout, stack, apparmor):
    guest.write(f"{checkout}/deploy/.env", f"APPARMOR_PROFILE={apparmor}\n")
    guest.run(f"cd {checkout}/deploy; docker compose up --detach --no-deps --scale worker=1 worker")
    stack.check_sandbox(f"{apparmor} (enforce)")
    stack.check_memory_limit()
    assert "DENIED" not in guest.run("dmesg | grep apparmor")


def test_engine_shutdown_keeps_the_result(guest, stack):
    job = stack.start("sleep 15")
    guest.run("systemctl restart docker")
    stack.wait_for_server()
    stack.check_completes(job)
