"""An installed app while its cluster loses the leader."""

import pytest

from blixard.protocol.tokens import CreateTokenRequest, Scope
from tests.support.app_project import open_project, outcomes
from tests.support.fleet import clustered_fleet
from tests.waiting import until

pytestmark = [pytest.mark.timeout(400), pytest.mark.release]


def test_jobs_workflows_and_names_survive_the_leader(tmp_path, tmp_path_factory):
    with (
        clustered_fleet(tmp_path) as fleet,
        open_project(tmp_path_factory.mktemp("app")) as project,
        project.shop.app.using(fleet.client),
    ):
        shop, leader = project.shop, fleet.run(fleet.cluster.find_leader())
        request = CreateTokenRequest(name="app", scopes=(Scope.WORKER, Scope.SUBMIT, Scope.READ))
        project.environment |= {
            "BLIXARD_SERVER": ",".join(dict.fromkeys(node.url for node in (leader, *fleet.cluster.nodes))),
            "BLIXARD_TOKEN": fleet.client.create_token(request).secret,
            "BLIXARD_SERVER__CA_FILE": str(leader.address.ca_file),
        }
        project.work()
        fleet.add_worker("sandboxes")
        shop.app.deploy()
        flow, batch = shop.flow.submit(), shop.healthy.submit_batch(range(100), ["gate"] * 100)
        until(lambda: len(project.pids("gate")) >= 100 and "suspended" in outcomes(flow))

        fleet.run(leader.kill())
        (project.home / "gate").touch()
        flow.signal("go")
        assert [number for number, _ in batch.results(ordered=True)] == list(range(100))
        assert flow.result()[0] == 2
        assert shop.app.function("shop.describe").submit().result()["header"] == "web"
        assert shop.delegates.submit().result() == [4, False]
