"""Tokens that one node revokes or rotates, while their connections are open on another."""

import json
import ssl

import httpx
import pytest

from blixard.core.services.teams.tokens import new_secret
from blixard.protocol.tokens import CreateTokenRequest, Scope
from tests.cluster import served
from tests.cluster.served import command_spec
from tests.ports import hold_ports
from tests.support import lasting
from tests.support.fleet import clustered_fleet
from tests.waiting import PATIENCE, until

pytestmark = pytest.mark.timeout(400)


def restart(fleet, node, **variables):
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        fleet.run(node.stop())
        fleet.run(node.start())


def test_connections_end_on_another_node(tmp_path, monkeypatch):
    monkeypatch.setattr(served, "LEASE", lasting.LEASE)
    with hold_ports() as port, clustered_fleet(tmp_path) as fleet:
        _, second, third = fleet.cluster.nodes  # The fleet's client uses the first.
        restart(fleet, third, BLIXARD_SERVER__E2B_PORT=str(port))
        fleet.add_worker("one", url=second.url)
        trials = lasting.TRIALS.copy()
        del trials["read_topic"]  # A cluster ends this wait after five seconds.
        lasting.check_revocation(fleet.client, third.url, f"http://127.0.0.1:{port}", third.address.ca_file, trials)
        assert "Traceback" not in third.log

        file = tmp_path / "token"
        declared = json.dumps([{"name": "farm", "role": "worker", "file": str(file)}])

        def rotate():
            file.write_text(new_secret())
            restart(fleet, second, BLIXARD_SERVER__DECLARED_TOKENS=declared)

        fleet.workers[0].stop()
        rotate()
        env = {"BLIXARD_TOKEN": "", "BLIXARD_SERVER__TOKEN_FILE": str(file)}
        worker = fleet.add_worker("two", url=third.url, env=env)
        script = f"cd {tmp_path}; echo run >>started; until [ -e go ]; do sleep 0.1; done"
        job = fleet.client.submit(command_spec(script))
        until((tmp_path / "started").exists)
        rotate()
        until(lambda: worker.log.count("accepting up to") > 1, "its link is closed, and opened with the new secret")
        (tmp_path / "go").touch()
        until(lambda: fleet.client.job(job).state == "completed")
        assert (tmp_path / "started").read_text() == "run\n"


def test_logging_out_ends_the_session_on_every_node(tmp_path):
    with clustered_fleet(tmp_path) as fleet:
        first, *_ = nodes = fleet.cluster.nodes
        secret = fleet.client.create_token(CreateTokenRequest(name="viewer", scopes=(Scope.READ,))).secret
        # A load balancer gives all nodes one name, and the cookie's name has its port.
        headers = {"Host": "blixard.test", "Sec-Fetch-Site": "same-origin"}
        context = ssl.create_default_context(cafile=first.address.ca_file)

        def send(node, method, page, **options):
            with httpx.Client(verify=context, headers=headers, timeout=PATIENCE, trust_env=False) as browser:
                return browser.request(method, f"{node.url}/ui/{page}", **options)

        def get_statuses():
            return [send(node, "GET", "jobs").status_code for node in nodes]

        headers["Cookie"] = send(first, "POST", "login", data={"token": secret}).headers["set-cookie"].partition(";")[0]
        assert get_statuses() == [200] * 3
        assert send(nodes[1], "POST", "logout").status_code == 303
        until(lambda: get_statuses() == [401] * 3)
        assert send(nodes[2], "POST", "login", data={"token": secret}).status_code == 303
