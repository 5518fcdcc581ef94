"""Runs the pods of the rendered chart as Podman containers, with options derived from their specs.

This imitates a kubelet and cluster DNS. It does not apply ``hostUsers`` or AppArmor profiles.
"""

from __future__ import annotations

import base64
import json
import os
import re
import shutil
import subprocess
import sys

import yaml

from tests.counterparts.deploy.image import tool
from tests.counterparts.deploy.podman_rig import ROOT
from tests.support.manual import Section
from tests.waiting import PATIENCE, until

CHART = ROOT / "deploy/chart"
NAME, NAMESPACE = "blixard", "jobs"


def render(values, *options, chart=CHART):
    """Return the chart's objects by kind and name."""
    command = [tool("helm"), "template", NAME, chart, "--namespace", NAMESPACE, "--values=-", *options]
    documents = yaml.safe_load_all(subprocess.check_output(command, input=json.dumps(values), text=True))
    return {(each["kind"], each["metadata"]["name"]): each for each in documents if each}


def read_example(heading):
    """Return the values at the end of a section of the guide."""
    return yaml.safe_load("\n".join(Section("containers.md", heading).blocks[-1]))


class Release:
    def __init__(self, host, *, ipv6=False, **values):
        self.host = host
        self.objects = render(values)
        self.servers = [f"{NAME}-{index}" for index in range(self.objects["StatefulSet", NAME]["spec"]["replicas"])]
        self.workers = [name for kind, name in self.objects if kind in {"Deployment", "StatefulSet"} and name != NAME]
        host.podman("network", "create", *["--subnet=fd00:b11::/64"] * ipv6, "pods")
        gateway = json.loads(host.podman("network", "inspect", "pods"))[0]["subnets"][0]["gateway"]
        for pod in (*self.servers, *self.workers):
            self.start(pod)
        host.run("tee", "/run/resolv.conf", stdin=f"nameserver {gateway}\n")  # so that clients resolve pods
        self.client = {
            "BLIXARD_SERVER": self._environment(self.workers[0])["BLIXARD_SERVER"],
            "BLIXARD_TOKEN": self.secret(f"{NAME}-tokens", "owner"),
            "no_proxy": "*",
        }
        if len(self.servers) > 1:
            (ca := host.directory / "ca.crt").write_text(self.secret(f"{NAME}-ca", "tls.crt"))
            self.client |= {"BLIXARD_SERVER__CA_FILE": ca, "CURL_CA_BUNDLE": ca}
        self.wait_until_ready(*self.servers, *self.workers)

    def secret(self, name, key):
        return base64.b64decode(self.objects["Secret", name]["data"][key]).decode()

    def blixard(self, *arguments):
        return self.host.run(sys.executable, "-m", "blixard", *arguments, env=self.client).stdout.strip()

    def get(self, url, token=""):
        """Return a JSON response, or an empty dict on failure."""
        header = f"Authorization: Bearer {token or self.client['BLIXARD_TOKEN']}"
        return json.loads(
            self.host.run("curl", "-sfm20", "-H", header, url, env=self.client, check=False).stdout or "{}"
        )

    def hostname(self, pod):
        return f"{pod}.{self.objects['StatefulSet', NAME]['spec']['serviceName']}.{NAMESPACE}.svc"

    def start(self, pod):
        spec = self._spec(pod)
        (container,) = spec["containers"]
        security = spec["securityContext"] | container["securityContext"]
        options = [f"--user={security['runAsUser']}:{security['runAsGroup']}", "--read-only-tmpfs=false"]
        options += [f"--read-only={security['readOnlyRootFilesystem']}"]
        options += [f"--cap-drop={name}" for name in security["capabilities"]["drop"]]
        options += [f"--env={name}={value}" for name, value in self._environment(pod).items()]
        options += [self._mount(pod, mount) for mount in container["volumeMounts"]]
        if not security["allowPrivilegeEscalation"]:
            options.append("--security-opt=no-new-privileges")
        if security.get("procMount") == "Unmasked":
            options.append("--security-opt=unmask=/proc/*")
        if (profile := security["seccompProfile"])["type"] != "RuntimeDefault":
            file = profile.get("localhostProfile")
            options.append(f"--security-opt=seccomp={ROOT / 'deploy' / file if file else 'unconfined'}")
        if memory := container["resources"].get("limits", {}).get("memory"):
            options.append(f"--memory={memory.removesuffix('i')}")
        if pod in self.servers:
            options += [f"--network-alias={name}" for name in (self.hostname(pod), f"{NAME}.{NAMESPACE}.svc")]
        options += ["--network=pods", f"--name={pod}", f"--hostname={pod}"]
        self.host.podman("run", "--detach", *options, container["image"], *container["args"])

    def delete(self, *pods, kill=False, lose_volume=False):
        grace = 0 if kill or lose_volume else self._spec(pods[0])["terminationGracePeriodSeconds"]
        self.host.podman("stop", f"--time={grace}", *pods)
        self.host.podman("rm", *pods)
        for pod in pods:
            for volume in [""] if lose_volume else (each["name"] for each in self._spec(pod)["volumes"]):
                shutil.rmtree(self.host.directory / pod / volume)

    def wait_until_ready(self, *pods):
        for pod in pods:
            for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
                self.wait_for_probe(pod, probe)

    def wait_for_probe(self, pod, name):
        probe = self._spec(pod)["containers"][0][name]["httpGet"]
        url = f"{probe['scheme']}://{self.host.address(pod)}:{probe['port']}{probe['path']}"
        curl = ("curl", "-skfm10", "--noproxy", "*", "--retry", "1", "--retry-all-errors", url)
        until(lambda: self.host.run(*curl, check=False).returncode == 0, f"{name} of {pod}", patience=2 * PATIENCE)

    def _spec(self, pod):
        owner = (
            self.objects.get(("Deployment", pod)) or self.objects["StatefulSet", NAME if pod in self.servers else pod]
        )
        return owner["spec"]["template"]["spec"]

    def _environment(self, pod):
        values = {}
        for each in self._spec(pod)["containers"][0]["env"]:
            is_name = each.get("valueFrom") == {"fieldRef": {"fieldPath": "metadata.name"}}
            values[each["name"]] = pod if is_name else re.sub(r"\$\((\w+)\)", lambda m: values[m[1]], each["value"])
        return values

    def _mount(self, pod, mount):
        spec, directory = self._spec(pod), self.host.directory / pod / mount["name"]
        directory.mkdir(parents=True, exist_ok=True)
        if secret := next((each.get("secret") for each in spec["volumes"] if each["name"] == mount["name"]), None):
            keys = self.objects["Secret", secret["secretName"]]["data"]
            for item in secret.get("items") or [{"key": key, "path": key} for key in keys]:
                (directory / item["path"]).write_text(self.secret(secret["secretName"], item["key"]))
                (directory / item["path"]).chmod(secret["defaultMode"])
        for path in (directory, *directory.rglob("*")):
            if not path.is_symlink():
                os.chown(path, -1, spec["securityContext"]["fsGroup"])
                path.chmod(path.stat().st_mode | (0o440 if secret else 0o660) | (0o2110 if path.is_dir() else 0))
        return f"--volume={directory}:{mount['mountPath']}:{'ro' if secret else 'rw'}"
