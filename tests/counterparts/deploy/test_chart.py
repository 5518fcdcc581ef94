"""The chart, installed on a Kubernetes control plane that has no nodes."""

import json
import secrets
import shutil
import subprocess

import pytest

from tests.counterparts.deploy.chart_rig import CHART, read_example, render
from tests.counterparts.deploy.image import tool
from tests.counterparts.deploy.podman_rig import podman_host
from tests.support.certificates import make_certificate
from tests.waiting import PATIENCE, until


class ControlPlane:
    def __init__(self, host):
        self.host, token = host, secrets.token_hex(16)
        host.environment["KUBECONFIG"] = str(host.directory / "kubeconfig")
        (host.directory / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
        make_certificate(host.directory / "api.crt", host.directory / "api.key")
        host.start(tool("etcd"), "--unsafe-no-fsync")
        host.start(
            *(tool("kube-apiserver"), "--etcd-servers=http://127.0.0.1:2379", "--token-auth-file=tokens.csv"),
            *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"),
            *("--tls-cert-file=api.crt", "--tls-private-key-file=api.key", "--service-account-issuer=test"),
            *("--service-account-key-file=api.crt", "--service-account-signing-key-file=api.key"),
        )
        self.kubectl("config set-cluster test --server=https://127.0.0.1:6443 --certificate-authority=api.crt")
        self.kubectl(f"config set-credentials test --token={token}")
        self.kubectl("config set-context test --cluster=test --user=test")
        self.kubectl("config use-context test")
        until(lambda: self.kubectl("get --raw /readyz", check=False) == "ok", patience=3 * PATIENCE)
        host.start(
            *(tool("kube-controller-manager"), "--kubeconfig=kubeconfig", "--secure-port=0", "--leader-elect=false"),
            "--controllers=deployment,replicaset,statefulset,serviceaccount",
        )

    def kubectl(self, arguments, **options):
        return self.host.run(tool("kubectl"), *arguments.split(), **options).stdout

    def create_namespace(self, standard):
        self.kubectl(f"create namespace {standard}")
        self.kubectl(f"label namespace {standard} pod-security.kubernetes.io/enforce={standard}")
        self.kubectl(f"config set-context test --namespace={standard}")

    def install(self, values, **options):
        command = (tool("helm"), "upgrade", "--install", "blixard", CHART, f"--set=image=localhost/blixard,{values}")
        return self.host.run(*command, **options)

    def wait_for_pods(self, component, count):
        """Helm reports success even if admission rejects the pods."""
        command = f"get pods -o name -l app.kubernetes.io/component={component}"
        until(lambda: len(self.kubectl(command).split()) == count, f"{count} pods of {component}")


@pytest.fixture(scope="module")
def kubernetes():
    with podman_host() as host:
        yield ControlPlane(host)


def test_a_cluster_keeps_its_secrets_when_it_grows(kubernetes):
    def read_secrets():
        items = json.loads(kubernetes.kubectl("get secrets blixard-ca blixard-tokens -o json"))["items"]
        return [value for item in items for value in item["data"].values()]

    values = "seccompProfile=blixard.json,appArmorProfile=blixard-worker,ingress.host=jobs.test,ingress.tlsSecret=tls"
    kubernetes.create_namespace("privileged")
    kubernetes.install(f"server.replicas=3,{values}")
    kubernetes.wait_for_pods("server", 3)
    kubernetes.wait_for_pods("worker-default", 2)
    before = read_secrets()
    assert len(set(before)) == 5
    values += ",workers.agents.persistentSandboxes=5,workers.agents.storageClass=local"
    kubernetes.install(f"server.replicas=5,workers.mail.replicas=1,workers.mail.queues={{mail}},{values}")
    kubernetes.wait_for_pods("server", 5)
    kubernetes.wait_for_pods("worker-mail", 1)
    kubernetes.wait_for_pods("worker-agents", 2)
    assert "local" in kubernetes.kubectl("get pvc data-blixard-worker-agents-1")
    assert read_secrets() == before
    assert "cannot change" in kubernetes.install("server.replicas=1", check=False).stderr


def test_only_sandboxes_exceed_the_restricted_standard(kubernetes):
    kubernetes.create_namespace("restricted")
    app = "workers.shop.app=shop:app,workers.shop.tokenSecret=shop"
    kubernetes.install(f"workers.trusted.sandboxes=false,workers.trusted.replicas=3,server.backup.claim=backups,{app}")
    until(lambda: "procMount" in kubernetes.kubectl("get events"), "the default group is rejected")
    kubernetes.wait_for_pods("server", 1)
    kubernetes.wait_for_pods("worker-trusted", 3)
    kubernetes.wait_for_pods("worker-shop", 2)


@pytest.mark.parametrize(
    ("values", "code", "expected"),
    [
        ("image=", 1, "deploy/Dockerfile"),
        ("server.replicas=2", 1, "1, 3, 5"),
        ("server.replicas=3,server.sandboxes=true", 1, "single server"),
        ("workers.default.slot=1", 1, "'slot' not allowed"),
        ("workers.default.maxReplicas=3", 1, "needs queues"),
        ("workers.default.maxReplicas=3,workers.default.persistentSandboxes=1", 1, "excludes maxReplicas"),
        ("workers.default.minReplicas=3", 1, "exceeds"),
        ("workers.shop.app=shop:app", 1, "needs tokenSecret"),
        ("workers.shop.app=shop:app,workers.shop.slots=3", 1, "excludes slots"),
        ("workers.default.concurrency=3", 1, "need app"),
        ("server.pod.serviceAccountName=jobs", 1, "'serviceAccountName' not allowed"),
        ("enabled=false", 1, "condition: blixard.enabled"),
        ("workers.default=null,workers.mail.slots=7", 0, "--slots=7"),
        ("serviceMonitor.enabled=true,server.replicas=3,caSecret=own", 0, "ca: {secret: {name: own,"),
    ],
)
def test_values(values, code, expected):
    command = [tool("helm"), "template", CHART, "--set=image=blixard", f"--set={values}"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.returncode, expected in result.stdout + result.stderr) == (code, True), result.stderr


def test_app_group():
    values = read_example("Run an installed app on Kubernetes")
    values["workers"]["shop"] |= {"concurrency": 5, "maxReplicas": 3, "queues": ["shop"]}
    objects = render(values, "--set=image=blixard")
    pod = objects["Deployment", "blixard-worker-shop"]["spec"]["template"]["spec"]
    (trigger,) = objects["ScaledObject", "blixard-worker-shop"]["spec"]["triggers"]
    assert pod["containers"][0]["args"][1:] == ["--app=shop:app", "--processes=4", "--concurrency=5", "--queue=shop"]
    assert "blixard-tokens" not in json.dumps(pod)
    assert trigger["metadata"]["targetValue"] == "20"


@pytest.mark.parametrize("owner", [("StatefulSet", "blixard"), ("Deployment", "blixard-worker-default")])
def test_pod_and_container_are_merged(owner):
    custom = read_example("Customize pods")["workerDefaults"]
    custom["container"]["securityContext"] = {"readOnlyRootFilesystem": False}
    template = render({"image": "blixard", "server": custom, "workerDefaults": custom})[owner]["spec"]["template"]
    (container,) = template["spec"]["containers"]
    assert template["metadata"].keys() == {"labels", "annotations"}
    assert template["spec"]["serviceAccountName"] == "jobs"
    for items in (template["spec"]["volumes"], container["volumeMounts"]):
        assert {"tmp", "datasets"} <= {item["name"] for item in items}
    assert container["securityContext"]["readOnlyRootFilesystem"] is False
    assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}


def test_only_sandboxes_need_a_recent_version(capfd):
    options = ("--set=image=blixard", "--kube-version=1.32.4-gke.1")
    assert render({"workerDefaults": {"sandboxes": False}}, *options)
    with pytest.raises(subprocess.CalledProcessError):
        render({}, *options)
    assert "sandboxes need Kubernetes 1.33" in capfd.readouterr().err


def test_as_a_dependency(tmp_path):
    shutil.copytree(CHART, tmp_path / "charts/blixard")
    dependency = {"name": "blixard", "version": "*", "condition": "blixard.enabled"}
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(json.dumps(parent))
    values = {"image": "image", "fullnameOverride": "queue", "server": {"replicas": 3}}
    objects = render({"blixard": values | read_example("Add an Ingress")}, chart=tmp_path)
    assert {name.partition("-")[0] for _, name in objects} == {"queue"}
    assert "blixard-" not in str(objects)
    assert render({"blixard": {"enabled": False}}, chart=tmp_path) == {}


def test_own_secrets_make_rendering_repeatable():
    values = read_example("Deploy with Argo CD") | {"image": "blixard", "server": {"replicas": 3}}
    assert render(values) == render(values)
