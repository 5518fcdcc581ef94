"""Tokens that one node revokes or rotates, while their connections are open on another."""

import json

import pytest

from blixard.core.services.teams.tokens import new_secret
from tests.cluster import served
from tests.cluster.served import command_spec
from tests.ports import hold_ports
from tests.support import lasting
from tests.support.fleet import clustered_fleet
from tests.waiting import until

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
