"""Two single servers with the same tokens are behind one nginx."""

from tests.counterparts.nginx_rig import nginx
from tests.support.fleet import connect
from tests.support.stores import read_store_id, site
from tests.waiting import until

__all__ = ["site"]


def test_a_worker_names_both_stores(site):
    servers = [site.serve(name) for name in ("one", "two")]
    stores = [read_store_id(server.data_dir) for server in servers]
    upstream = "".join(f"server {server.url.removeprefix('http://')};" for server in servers)

    def list_alerts(server):
        with connect(server.url, token=site.token) as client:
            return [alert.text for alert in client.troubles() if alert.code == "two_stores"]

    with nginx({"both": "location / { proxy_pass http://both; }"}, shared=f"upstream both {{ {upstream} }}") as ports:
        worker = site.work("worker", f"http://127.0.0.1:{ports['both']}")
        (alert,) = until(lambda: list_alerts(servers[0]) or list_alerts(servers[1]))
    error = next(line for line in worker.log.splitlines() if "two stores answer" in line)
    for store in stores:
        assert store in error
        assert store in alert
