"""Servers and workers that are started with the rendered chart's commands and settings."""

import json
import shutil
import sys

import pytest

from tests.counterparts.deploy.chart_rig import Release
from tests.waiting import PATIENCE, until

SANDBOXED = ("run", "--", "sh", "-c", "test ! -e /run/tokens && pwd")
AUTOSCALED = {"default": {"maxReplicas": 3, "queues": ["default"]}}
LOAD = """
import pathlib, time
import blixard

app = blixard.App("load")

@app.job
def double(number):
    return 2 * number

if __name__ == "__main__":
    jobs, deadline = [], time.monotonic() + 900
    while not pathlib.Path("stop").exists() and time.monotonic() < deadline:
        jobs.append(double.submit(len(jobs)))
        with open("submitted", "a") as file:
            file.write(".")
        time.sleep(0.1)
    assert [job.result() for job in jobs] == list(range(0, 2 * len(jobs), 2))
    print(len(jobs), "jobs completed")
"""


def read_demand(release):
    """Send the request that the ScaledObject describes."""
    (trigger,) = release.objects["ScaledObject", release.workers[0]]["spec"]["triggers"]
    token = release.objects["TriggerAuthentication", trigger["authenticationRef"]["name"]]["spec"]["secretTargetRef"][0]
    response = release.get(trigger["metadata"]["url"], release.secret(token["name"], token["key"]))
    return response[trigger["metadata"]["valueLocation"]]


def wait_for_cluster(release):
    """Return the cluster's id and its nodes' ids, once every node reports that one may fail."""

    def views():
        found = [release.get(f"https://{release.hostname(pod)}:3020/api/v1/cluster") for pod in release.servers]
        assert len({view["id"] for view in found if view}) <= 1, "there are two clusters"
        return all(view.get("tolerates") for view in found) and found

    view = until(views, "a healthy cluster")[0]
    return view["id"], [node["id"] for node in view["nodes"]]


def test_one_server(host, image):
    workers = AUTOSCALED | {"trusted": {"sandboxes": False, "queues": ["trusted"]}}
    release = Release(host, image=image, server={"sandboxes": True}, workers=workers)
    release.blixard("sandbox", "create", "notes")
    release.blixard("sandbox", "exec", "notes", "--", "touch", "kept")
    release.delete(*release.servers)
    release.start(*release.servers)
    release.wait_until_ready(*release.servers)
    assert release.blixard("sandbox", "exec", "notes", "--", "ls") == "kept"
    assert release.blixard(*SANDBOXED) == "/work"
    assert release.blixard("run", "--queue=trusted", "--isolation=minimal", "--", "id", "-u") == "10001"
    release.delete(*release.workers)
    release.wait_until_ready(*release.servers)
    assert read_demand(release) == 0
    job = release.blixard("submit", "--", "true")
    assert read_demand(release) == 1
    release.start(release.workers[0])
    release.blixard("wait", job)


@pytest.mark.parametrize("servers", [1, 3])
def test_sandbox_workers_on_an_ipv6_only_network(host, image, servers):
    workers = {"default": {"persistentSandboxes": 2}}
    release = Release(host, ipv6=True, listen="::", image=image, server={"replicas": servers}, workers=workers)
    assert host.address(*release.workers).startswith("[")
    assert release.blixard(*SANDBOXED) == "/work"
    release.blixard("sandbox", "create", "notes")
    release.blixard("sandbox", "exec", "notes", "--", "touch", "kept")
    release.delete(*release.workers, kill=True)  # There is no checkpoint, so only the volume has the file.
    release.start(*release.workers)
    release.wait_until_ready(*release.workers)
    assert release.blixard("sandbox", "exec", "notes", "--", "ls") == "kept"


def test_three_servers_survive_restarts_and_a_lost_volume(host, image):
    release = Release(host, image=image, server={"replicas": 3}, workers=AUTOSCALED, seccompProfile="seccomp.json")
    cluster, _ = wait_for_cluster(release)
    assert release.blixard(*SANDBOXED) == "/work"
    long_job = release.blixard("submit", "--timeout=1h", "--", "sleep", "3000")
    assert read_demand(release) == 1
    (host.directory / "load.py").write_text(LOAD)
    (submitted := host.directory / "submitted").touch()
    load = host.start(sys.executable, "load.py", env=release.client)

    def replace(pod, *, lose_store=False, **options):
        address, count = host.address(pod), submitted.stat().st_size
        release.delete(pod, **options)
        if lose_store:
            shutil.rmtree(host.directory / pod / "data/data/store")
        release.start(pod)
        release.wait_until_ready(pod)
        assert host.address(pod) != address
        until(lambda: load.poll() is not None or submitted.stat().st_size > count + 20, "the load continues")
        assert load.poll() is None
        return wait_for_cluster(release)

    for pod in reversed(release.servers):
        assert replace(pod) == (cluster, [1, 2, 3])
    job = json.loads(release.blixard("job", long_job, "--json"))
    assert (job["state"], job["attempt"]) == ("in_progress", 1)
    assert replace(release.servers[0], lose_volume=True) == (cluster, [2, 3, 4])
    assert replace(release.servers[0], lose_store=True, kill=True) == (cluster, [2, 3, 5])
    (host.directory / "stop").touch()
    assert load.wait(2 * PATIENCE) == 0

    release.delete(*release.servers)
    release.wait_for_probe(release.workers[0], "livenessProbe")
    for pod in release.servers:
        release.start(pod)
        release.wait_for_probe(pod, "livenessProbe")
    release.wait_until_ready(*release.servers)
    assert wait_for_cluster(release) == (cluster, [2, 3, 5])
    assert release.blixard(*SANDBOXED) == "/work"
    assert json.loads(release.blixard("job", long_job, "--json"))["id"] == long_job
