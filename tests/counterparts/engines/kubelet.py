"""A kubelet without a control plane, which runs the pods of the rendered chart as static pods.

Static pods have no Secrets, claims or Services. Directories in /run/secrets, an emptyDir and a host alias replace them.
"""

import base64
import json

from tests.counterparts.deploy.chart_rig import NAME, NAMESPACE, render
from tests.counterparts.engines.jobs import Jobs
from tests.waiting import until

CONTAINERD = """\
version = 3
root = "/mnt/containerd"
[plugins."io.containerd.cri.v1.images".pinned_images]
sandbox = "localhost/pause:1"
[plugins."io.containerd.cri.v1.runtime"]
cni.bin_dirs = ["/opt/kubernetes"]
containerd.runtimes.runc = {runtime_type = "io.containerd.runc.v2", options = {SystemdCgroup = true}}
"""
NETWORK = {
    "cniVersion": "1.0.0",
    "name": "pods",
    "plugins": [{"type": "bridge", "isGateway": True, "ipam": {"type": "host-local", "subnet": "10.88.0.0/24"}}],
}
KUBELET = """\
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
enableServer: false
address: 127.0.0.1
readOnlyPort: 10255
cgroupDriver: systemd
staticPodPath: /etc/pods
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
"""
START = """
PATH=/opt/kubernetes:$PATH
mkdir /etc/pods
ip link add node up type bridge
ip address add 10.89.0.1/24 dev node
systemd-run -u cri -E PATH -p Type=notify -p Delegate=yes -p OOMScoreAdjust=-999 containerd -c /etc/cri.toml
ctr -n k8s.io images import --local /mnt/images.tar
systemd-run -u kubelet -E PATH kubelet --config /etc/kubelet.yaml --node-ip 10.89.0.1 --housekeeping-interval 60s
ctr --version
runc --version
"""
LIST_PODS = "curl -sf 127.0.0.1:10255/pods"
VALUES = {
    "image": "localhost/blixard:1",
    "workerDefaults": {"resources": {"requests": {"cpu": "100m", "memory": "256Mi"}}},  # to fit on one small node
}


class Node:
    """A node that runs the chart's server."""

    def __init__(self, guest):
        self._guest = guest
        guest.write("/etc/cri.toml", CONTAINERD)
        guest.write("/etc/cni/net.d/pods.conflist", json.dumps(NETWORK))
        guest.write("/etc/kubelet.yaml", KUBELET)
        print(guest.run(START))
        guest.fill_layer("/mnt/containerd/*.overlayfs/snapshots/*/fs")
        guest.wait_until(LIST_PODS)
        objects = render(VALUES)
        encoded = objects["Secret", f"{NAME}-tokens"]["data"]
        tokens = {key: base64.b64decode(value).decode() for key, value in encoded.items()}
        self.secrets = {f"{NAME}-tokens": tokens}
        spec = objects["StatefulSet", NAME]["spec"]["template"]["spec"]
        spec["volumes"].append({"name": "data", "emptyDir": {}})
        self._start("server", spec)
        self._address = self.get_status("server")["podIP"]
        self.jobs = Jobs(guest, f"http://{self._address}:3020", tokens["owner"])

    def start_worker(self, group, values):
        """Start one pod of a worker group, and wait until its probes pass."""
        spec = render(VALUES | values)["Deployment", f"{NAME}-worker-{group}"]["spec"]["template"]["spec"]
        spec["hostAliases"] = [{"ip": self._address, "hostnames": [f"{NAME}.{NAMESPACE}.svc"]}]
        self._start(group, spec)

    def delete(self, pod):
        self._guest.run(f"rm /etc/pods/{pod}.json")

    def get_status(self, pod):
        pods = json.loads(self._guest.run(LIST_PODS))["items"] or []
        return next((each["status"] for each in pods if each["metadata"]["name"] == f"{pod}-guest"), {})

    def _start(self, pod, spec):
        for volume in spec["volumes"]:
            if secret := volume.pop("secret", None):
                directory = f"/run/secrets/{pod}/{volume['name']}"
                self._write_secret(directory, secret, spec["securityContext"]["fsGroup"])
                volume["hostPath"] = {"path": directory}
        manifest = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": pod}, "spec": spec}
        self._guest.write(f"/etc/pods/{pod}.json", json.dumps(manifest))
        until(lambda: self._is_ready(pod), f"the pod {pod} is ready", patience=600)

    def _write_secret(self, directory, secret, group):
        data = self.secrets[secret["secretName"]]
        for item in secret.get("items") or [{"key": key, "path": key} for key in data]:
            self._guest.write(f"{directory}/{item['path']}", data[item["key"]])
        self._guest.run(f"chgrp {group} {directory}/*; chmod {secret['defaultMode']:o} {directory}/*")

    def _is_ready(self, pod):
        self._guest.run("sleep 2")  # Frequent polls would take the guest's only core.
        containers = self.get_status(pod).get("containerStatuses", [])
        assert not any(each["restartCount"] for each in containers), containers
        return any(each["ready"] for each in containers)
