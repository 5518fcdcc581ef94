"""What happens to the deployment: its start on the previous release, the upgrade, and a cycle of faults and deploys."""

import contextlib
import json
import os
import signal
import sys
from functools import partial

from blixard import JobFilter, __version__
from tests.counterparts.soak import silent_faults
from tests.counterparts.soak.deployment import GROUPS, HERE, TIMEOUT
from tests.support import previous_release
from tests.support.processes import descendants
from tests.waiting import until

MAX_LEADER_KILLS = 4


def start_previous_release(site, tenants):
    aged = site.directory / "aged"
    aged.mkdir()
    site.run(HERE / "aged_store.py", aged, str(tenants))
    first, *others = site.nodes
    created = json.loads(set_up_node(site, first, "init", "--from", aged, "--json"))
    site.start(first)
    for node in others:
        set_up_node(site, node, "join", created["join_token"]["token"])
    site.start(*others)
    site.set_token(created["admin_token"])
    assert {node.version for node in site.wait_for_cluster().nodes} == {previous_release.VERSION}
    migrate(site)
    site.start(*site.select("worker"))
    for group in GROUPS:
        site.run("-m", "blixard", "sandbox", "create", group, "--label", f"group={group}")
    site.start(*site.select("client"))


def set_up_node(site, node, *arguments):
    address = site.network.address(node.host)
    return site.run("-m", "blixard", "cluster", *arguments, "--address", address, host=node.host, **node.variables)


def migrate(site):
    site.run("-m", "django", "migrate")
    site.run("-m", "django", "migrate", "--settings", "celery_settings", **site.services["client-celery"].variables)


def upgrade_node(site, index, retention):
    """Also shorten the retention. Any earlier, the previous release would have deleted the old jobs."""
    node = site.nodes[index]
    for name in ("COMPLETED", "FAILED", "EVENTS"):
        node.variables[f"BLIXARD_STORAGE__{name}_RETENTION"] = f"{retention:.0f}s"
    node.variables["BLIXARD_MAINTENANCE__TIME_GUARD"] = "false"  # It would delay pruning for most of the run.
    site.python = sys.executable
    site.stop(node)
    log = site.records.logs / node.name
    log.rename(log.with_name(f"previous-{node.name}"))  # The report judges only the new release's log.
    site.start(node)
    site.wait_for_cluster(lambda view: view.tolerates == 1 and view.nodes[index].version == __version__)


def upgrade_applications(site):
    site.write_release()
    migrate(site)
    for services in (site.select("worker", "restarted"), site.select("worker", "steady"), site.select("client")):
        site.stop(*services)
        site.start(*services)


def deploy(site):
    """Replace the restarted workers. They get empty disks, so the sandbox must come back from its checkpoint."""
    workers = site.select("worker", "restarted")
    site.write_release()
    site.stop(*workers)
    for worker in workers:
        worker.variables["BLIXARD_STORAGE__DATA_DIR"] = str(site.directory / f"{worker.name}-{site.release}")
    site.start(*workers)
    site.run("-m", "blixard", "deploy", "bank.py")


def kill(site, service):
    site.stop(service, number=signal.SIGKILL)
    site.start(service)


def kill_worker(site, name):
    """Kill the worker just after it has started a job, unless the other worker gets all of them."""
    worker = site.services[f"worker-{name}-restarted"]
    kind = {"jobs": "map", "django": "django tenant", "celery": "celery once"}[name]

    def is_own_start(line):
        # Sandboxed jobs carry the client's code, so their release does not show which worker runs them.
        is_own = ".restarted." in line or f'"release": {site.release},' in line
        return is_own and '"event": "started"' in line and f'"{kind}"' in line

    with site.records.ledger.open() as ledger, contextlib.suppress(AssertionError):
        ledger.seek(0, os.SEEK_END)
        until(lambda: any(map(is_own_start, ledger.readlines())), patience=25)
    children = descendants(worker.process.pid)
    kill(site, worker)
    until(lambda: not set(children) & set(site.tree.alive()), f"the children of {worker.name} have exited")


def kill_leader(site):
    """Suspend the steady node if it leads. Then kill leaders until it takes over, since only a leader prunes jobs."""
    steady = site.nodes[0].process
    while site.wait_for_cluster().leader == 1:
        steady.send_signal(signal.SIGSTOP)
        try:
            site.wait_for_cluster(lambda view: view.leader in {2, 3})
        finally:
            steady.send_signal(signal.SIGCONT)
    for _ in range(MAX_LEADER_KILLS):
        leader = site.nodes[site.wait_for_cluster().leader - 1]
        if leader.is_steady:
            return
        site.stop(leader, number=signal.SIGKILL)
        try:
            site.wait_for_cluster(lambda view: view.leader and site.nodes[view.leader - 1].process)
        finally:
            site.start(leader)
    site.wait_for_cluster()


def kill_follower(site):
    leader = site.wait_for_cluster().leader
    kill(site, site.services["node-2" if leader == 3 else "node-3"])
    site.wait_for_cluster()


def prune_blobs(site):
    """Unused blobs are kept for a day, whatever the retention, so do what ``blixard prune --unused`` does."""
    for url in site.urls:
        with site.connect([url], retry_window=TIMEOUT) as client:
            client.prune(unused=True)


def drain(site):
    """Stop the clients, release the job that has waited since before the upgrade, and let all jobs finish."""
    site.stop(*site.select("client"))
    until(lambda: "0 waiting, 0 failed" in site.run("-m", "django", "blixard", "outbox"), "the outbox is empty")
    with site.connect(retry_window=TIMEOUT) as client:
        assert not client.job("held").attempts, "a job of the paused queue has run"
        client.queues.resume("paused")
        unfinished = JobFilter(states=("blocked", "pending", "claimed", "in_progress"))
        until(lambda: not client.jobs(unfinished).jobs, "all jobs have finished", patience=TIMEOUT)
        assert client.job("held").state == "completed"


CYCLE = {
    "deploy": deploy,
    "silent faults": silent_faults.inject_all,
    "kill the Celery worker": partial(kill_worker, name="celery"),
    "kill the leader": kill_leader,
    "kill the sandbox worker": partial(kill_worker, name="jobs"),
    "kill the Django worker": partial(kill_worker, name="django"),
    "kill a follower": kill_follower,
    "prune blobs": prune_blobs,
}
