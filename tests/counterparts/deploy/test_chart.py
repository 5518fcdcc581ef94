"""The chart, installed on a Kubernetes control plane that has no nodes."""

import json
import secrets
import subprocess

import pytest

from tests.counterparts.deploy.chart_rig import CHART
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
    kubernetes.install("workers.trusted.sandboxes=false,workers.trusted.replicas=3")
    until(lambda: "procMount" in kubernetes.kubectl("get events"), "the default group is rejected")
    kubernetes.wait_for_pods("server", 1)
    kubernetes.wait_for_pods("worker-trusted", 3)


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
        ("workers.default=null,workers.mail.slots=7", 0, "--slots=7"),
        ("serviceMonitor.enabled=true,server.replicas=3,caSecret=own", 0, "ca: {secret: {name: own,"),
    ],
)
def test_values(values, code, expected):
    command = [tool("helm"), "template", CHART, "--set=image=blixard", f"--set={values}"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.returncode, expected in result.stdout + result.stderr) == (code, True), result.stderr
