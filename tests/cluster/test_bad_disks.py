"""Real servers, a worker and clients with the default lease, while disks stall, slow down and fail.

The seed decides the order of the faults and their length. ``jobs/test_job_faults.py`` checks linearizability under the
same faults.
"""

import contextlib
import json
import os
import random
import subprocess
import threading
import time

import httpx
import msgspec
import pytest

from blixard.client.blocking import Client
from blixard.client.http import HttpClient
from blixard.client.links.http_link import ServerAddress
from blixard.core.storage.hiqlite.disk import DATABASE
from blixard.domain.job import NewJob
from blixard.domain.state_machine import JobState
from tests.cluster.addresses import pick_host
from tests.cluster.served import command_spec
from tests.faults.history import History, Marks
from tests.faults.plant import PROGRAM, plant
from tests.release import cells
from tests.seeds import choose_seed
from tests.support import own_user
from tests.support.bad_disk import ERRORS, bad_disk
from tests.support.killer import is_done
from tests.waiting import until

pytestmark = pytest.mark.timeout(900)

SLOWEST_SUBMISSION = 8.0
USUAL_SUBMISSION = 0.5
SUBMISSIONS = 10
OUTLASTS_LEASE = 16.0
"""After this long without a renewal, a running job would have been stopped and reclaimed."""
SCRIPT = """
echo "begin $BLIXARD_JOB_ID $BLIXARD_ATTEMPT" >> "$MARKS"
while [ -e "$HOLD/$BLIXARD_JOB_ID" ]; do echo running; sleep 0.5; done
echo "end $BLIXARD_JOB_ID $BLIXARD_ATTEMPT" >> "$MARKS"
"""


class Server:
    def __init__(self, site, name):
        self.site = site
        self.host = pick_host()
        self.url = f"http://{self.host}:{site.port}"
        self.data_dir = site.directory / name
        self.pid = 0

    def run(self, *words):
        command = [PROGRAM, "--data-dir", self.data_dir, *words, "--address", self.host, "--port", str(self.site.port)]
        return subprocess.run(command, env=self.site.environment, check=True, stdout=subprocess.PIPE).stdout

    def start(self, *options):
        process = self.site.start("serve", "--no-worker", *options, name="serve", storage__data_dir=self.data_dir)
        self.pid = process.pid
        until(self.is_ready, "the server is ready")

    def get(self, path):
        with contextlib.suppress(httpx.TransportError):
            return own_user.get(f"{self.url}/api/v1/{path}").json()
        return {}

    def is_ready(self):
        return self.get("health/ready").get("status") == "ok"

    def is_leader(self):
        return self.get("health/ready").get("checks", {}).get("leader") == "here"

    def list_alerts(self):
        return {alert["code"]: alert["text"] for alert in self.get("troubles")}


def form_cluster(site):
    nodes = [Server(site, f"node-{number}") for number in (1, 2, 3)]
    token = json.loads(nodes[0].run("cluster", "init", "--json"))["join_token"]["token"]
    nodes[0].start()
    for node in nodes[1:]:
        node.run("cluster", "join", token)
        node.start()
    until(lambda: nodes[0].get("cluster")["tolerates"] == 1, "all nodes vote")
    return nodes


class Load(contextlib.ExitStack):
    """A worker with a long job, and a client that submits steadily. Both start at the first of the servers."""

    def __init__(self, site, servers, marks, **settings):
        super().__init__()
        urls = ",".join(server.url for server in servers)
        self.latencies = []
        self.ids = []
        self._name = os.urandom(4).hex()
        self._spec = command_spec(SCRIPT, environment={"MARKS": str(marks.path), "HOLD": str(site.directory)})
        self._client = Client(lambda: HttpClient(ServerAddress(url=urls, is_persistent=True)))
        self.callback(self._client.close)
        worker = site.start("worker", name="worker", server__url=urls, worker__slots=4, **settings)
        self.callback(site.stop, worker)
        self.callback(until, lambda: is_done(self._client.stats()), "every job has ended")
        hold = site.directory / self._name
        hold.touch()
        self.callback(hold.unlink)
        self.long_job = self.submit(NewJob(id=self._name))
        until(lambda: self._client.job(self.long_job).state is JobState.IN_PROGRESS, "the long job runs")

    def submit(self, job):
        began = time.monotonic()
        job_id = self._client.submit(self._spec, job)
        self.latencies.append(time.monotonic() - began)
        self.ids.append(job_id)
        return job_id

    def submit_for(self, seconds):
        """Submit for this long, and then another ``SUBMISSIONS`` jobs, whose median latency is returned."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self.submit(NewJob())
            time.sleep(0.2)  # sleep: the rate of the load
        for _ in range(SUBMISSIONS):
            self.submit(NewJob())
        return sorted(self.latencies[-SUBMISSIONS:])[SUBMISSIONS // 2]

    def run_with_upload(self):
        """Run a job whose arguments need a new blob."""
        began = time.monotonic()
        digests = []
        content = msgspec.json.encode([os.urandom(8).hex()])
        threading.Thread(target=lambda: digests.append(self._client.put_blob(content)), daemon=True).start()
        (digest,) = until(lambda: digests, "the upload has finished", patience=OUTLASTS_LEASE)
        self.latencies.append(time.monotonic() - began)
        job_id = self.submit(NewJob(arguments_blob=digest))
        assert self._client.result(job_id, timeout=SLOWEST_SUBMISSION).state is JobState.COMPLETED


def check_history(history, marks, ids, *, may_repeat=()):
    history.check(ids)
    marks.check(history)
    assert {history.jobs[job_id].state for job_id in ids} == {"completed"}
    begun = [job_id for word, job_id, _ in marks.read() if word == "begin" and job_id not in may_repeat]
    assert len(begun) == len(set(begun)), "a running job has started again"


def find_leader(nodes):
    return until(lambda: next(filter(Server.is_leader, nodes), None), "a node leads")


def break_one_node(site, nodes, marks, chance, role, fault):
    leader = find_leader(nodes)
    victim = leader if role == "leader" else chance.choice([node for node in nodes if node is not leader])
    others = [node for node in nodes if node is not victim]
    with Load(site, [victim, *others], marks) as load:
        load.submit_for(chance.uniform(0, 1))
        with bad_disk(fault, [victim.pid], site.directory):
            load.submit(NewJob())
            load.run_with_upload()
            median = load.submit_for(OUTLASTS_LEASE)
            if "take" not in fault:
                assert "disk" in until(lambda: _get_refusal(victim), "the node explains why it is not ready")
                assert {"node_unreachable", "node_lags"} & others[0].list_alerts().keys()
        until(victim.is_ready, "the node serves again")
    print(f"{role}, {fault}: slowest {max(load.latencies):.1f} s, median {median:.2f} s")
    assert max(load.latencies) < SLOWEST_SUBMISSION
    assert median < USUAL_SUBMISSION
    return load.ids


def _get_refusal(node):
    """Return why a node is not ready. Its first check may only time out."""
    detail = node.get("health/ready").get("detail", "")
    return "" if "did not respond within" in detail else detail


def slow_down_all_nodes(site, nodes, marks):
    term = find_leader(nodes).get("cluster")["term"]
    with Load(site, nodes, marks) as load, bad_disk("syncs take 400 ms", [node.pid for node in nodes], site.directory):
        load.submit_for(OUTLASTS_LEASE)
    assert find_leader(nodes).get("cluster")["term"] == term
    return load.ids


def break_all_nodes(site, nodes, marks, chance, fault):
    with Load(site, nodes, marks) as load:
        with bad_disk(fault, [node.pid for node in nodes], site.directory):
            submission = threading.Thread(target=load.submit, args=[NewJob()])
            submission.start()
            time.sleep(chance.uniform(4, OUTLASTS_LEASE))  # sleep: the length of the fault
        submission.join()
        for node in nodes:
            until(node.is_ready, "the node serves again")
        load.submit_for(0)
    assert len(load.ids) == SUBMISSIONS + 2
    return load.ids


ONE_NODE = [
    (role, fault) for role in ("leader", "follower") for fault in ("syncs stall", "hangs", "syncs take 1 s", "fails")
]
PLANS = {
    "sample": [("leader", "hangs"), ("follower", "syncs stall")],
    "one node": ONE_NODE,
    "all nodes": [("all", "syncs take 400 ms"), ("all", "hangs"), ("all", "fails")],
}


@pytest.mark.parametrize("plan", cells(PLANS, ci=["sample"]))
def test_cluster(tmp_path, plan):
    chance = random.Random(choose_seed())
    with plant(tmp_path, worker__types="process") as site:
        marks = Marks(tmp_path / "marks")
        nodes = form_cluster(site)
        ids = []
        without_majority = []
        for role, fault in chance.sample(PLANS[plan], len(PLANS[plan])):
            until(lambda: nodes[0].get("cluster").get("tolerates") == 1, "the cluster is whole")
            if role != "all":
                ids += break_one_node(site, nodes, marks, chance, role, fault)
            elif "take" in fault:
                ids += slow_down_all_nodes(site, nodes, marks)
            else:
                without_majority += break_all_nodes(site, nodes, marks, chance, fault)
        history = History(find_leader(nodes).data_dir / "store", DATABASE)
        check_history(history, marks, ids + without_majority, may_repeat=without_majority)


SERVER_PLANS = {"sample": ["is read-only"], "all": [*ERRORS, "syncs stall", "syncs take 1 s"]}


@pytest.mark.parametrize("plan", cells(SERVER_PLANS, ci=["sample"]))
def test_single_server(tmp_path, plan):
    chance = random.Random(choose_seed())
    with plant(tmp_path, worker__types="process") as site:
        marks = Marks(tmp_path / "marks")
        server = Server(site, "server")
        server.start("--host", server.host, "--port", str(site.port))
        ids = []
        for fault in chance.sample(SERVER_PLANS[plan], len(SERVER_PLANS[plan])):
            # A stall that hits an inline commit freezes the server, which cannot renew leases then.
            grace = "5m" if fault == "syncs stall" else "0s"
            with Load(site, [server], marks, worker__offline_grace=grace) as load:
                with bad_disk(fault, [server.pid], site.directory):
                    submission = threading.Thread(target=load.submit, args=[NewJob()])
                    submission.start()
                    if fault in ERRORS:
                        alert = until(lambda: server.list_alerts().get("store_fails"), "the alert is raised")
                        assert f"{server.data_dir}/blixard.db" in alert
                        assert ERRORS[fault] in alert
                    if plan != "sample":
                        time.sleep(OUTLASTS_LEASE + chance.uniform(0, 4))  # sleep: the length of the fault
                submission.join()
                assert len(load.ids) == 2
                load.submit_for(0)
                assert "store_fails" not in server.list_alerts()
            ids += load.ids
        check_history(History(server.data_dir), marks, ids)
