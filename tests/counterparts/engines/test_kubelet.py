"""The chart's pods on a kubelet with containerd."""

import pytest

from tests.counterparts.deploy.chart_rig import read_example
from tests.counterparts.engines.kubelet import Node
from tests.support.manual import GUIDES, blocks


@pytest.fixture(scope="module")
def node(guest):
    return Node(guest)


def test_default_worker(guest, node):
    node.start_worker("default", {})
    try:
        node.jobs.check_sandbox("unconfined")
        worker = guest.run("pgrep -of '^tini.* worker'")
        assert int(guest.run(f"stat -c %u /proc/{worker}")) > 65535, "the pod has no user namespace"
        job = node.jobs.start("sleep 10")
    finally:
        node.delete("default")
    node.jobs.check_completes(job)
    guest.wait_until(f"test ! -e /proc/{worker}")


def test_profiles_and_memory_limit(guest, checkout, node, apparmor):
    guest.run(f"install -D {checkout}/deploy/seccomp.json /var/lib/kubelet/seccomp/blixard.json")
    values = read_example("Confine workers and jobs")
    values["workers"] = {"confined": {"queues": ["confined"]}}
    node.start_worker("confined", values)
    node.jobs.check_sandbox(f"{apparmor} (enforce)", "confined")
    node.jobs.check_memory_limit("confined")
    assert node.get_status("confined")["containerStatuses"][0]["restartCount"] == 0
    assert "DENIED" not in guest.run("dmesg | grep apparmor")


def test_installed_app(guest, node):
    (source,) = (body for _, name, body in blocks(GUIDES / "installed-apps.md") if name == "shop.py")
    guest.write("/srv/shop/shop.py", source)
    create = "blixard token create shop --scope worker --scope submit --scope read 2>/dev/null"
    node.secrets["shop-token"] = {"token": guest.run(f"{node.jobs.exports}; {create}")}
    values = read_example("Run an installed app on Kubernetes")
    group = values["workers"]["shop"]
    group |= {"image": "", "processes": 1}
    group["pod"] = {"spec": {"volumes": [{"name": "app", "hostPath": {"path": "/srv/shop"}}]}}
    group["container"]["volumeMounts"] = [{"name": "app", "mountPath": "/app"}]
    node.start_worker("shop", values)
    program = "import shop; print(shop.quote.submit('tea').result(timeout=60))"
    assert guest.run(f'{node.jobs.exports}; cd /srv/shop; /opt/blixard/bin/python -c "{program}"') == "4"
