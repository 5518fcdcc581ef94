"""The processes of the soak: three nodes, and the workers and clients of each application.

A restart would hide a leak. Therefore the clients, one node and one worker of each type are *steady*: they run from
the upgrade to the end. The other nodes and workers are killed and deployed.

Each node has a network namespace of its own. The workers share one, and the clients share one with the test.
"""

import asyncio
import contextlib
import dataclasses
import shutil
import signal
import subprocess
from pathlib import Path

from blixard.core.cluster.addresses import DEFAULT_HTTP_PORT
from blixard.errors import Unavailable
from tests.cluster.network import Network
from tests.counterparts.install import celery_packages
from tests.counterparts.soak.environments import previous_python
from tests.support.fleet import connect
from tests.support.user_environment import users_environment
from tests.waiting import until

HERE = Path(__file__).parent
TIMEOUT = 240
GROUPS = ("steady", "restarted")
LEASE_SECONDS = 20
NODE_HOSTS = (1, 2, 3)
WORKER_HOST = 4
CLIENT_HOST = 5


@dataclasses.dataclass
class Service:
    name: str
    arguments: str
    """The arguments of Python."""
    ready: str
    """What it prints once it has started."""
    variables: dict
    is_steady: bool
    host: int
    process: subprocess.Popen | None = None
    """None while it is meant to be down."""

    @property
    def data_dir(self):
        return Path(self.variables["BLIXARD_STORAGE__DATA_DIR"])


@contextlib.contextmanager
def enter_network():
    """Yield the hosts' network, with this thread on the clients' host."""
    network = Network()
    try:
        asyncio.run(network.open())
        for host in (*NODE_HOSTS, WORKER_HOST, CLIENT_HOST):
            asyncio.run(network.add(host))
        with network.entered(CLIENT_HOST):
            yield network
    finally:
        asyncio.run(network.close())


class Deployment:
    def __init__(self, directory, records, tree, network):
        self.directory = directory
        self.records = records
        self.tree = tree
        self.network = network
        self.python = previous_python()
        self.release = 0
        self.urls = [f"https://{network.address(host)}:{DEFAULT_HTTP_PORT}" for host in NODE_HOSTS]
        inherited = users_environment(directory / "home")
        self.environment = {name: value for name, value in inherited.items() if "proxy" not in name.lower()} | {
            "BLIXARD_SERVER": ",".join(self.urls),
            "BLIXARD_LEASES__DURATION": f"{LEASE_SECONDS}s",
            "BLIXARD_SERVER__SHUTDOWN_GRACE": "60s",
            "BLIXARD_LOG__FORMAT": "text",
            "DJANGO_SETTINGS_MODULE": "settings",
            "PYTHONUNBUFFERED": "1",
            "SKIP_VM_MANAGER": "1",
            "TMPDIR": str(directory / "tmp"),
        }
        del self.environment["PYTHONDONTWRITEBYTECODE"]
        (directory / "home").mkdir()
        (directory / "tmp").mkdir()
        self.services = {}
        self._declare_services()
        self.nodes = self.select("node")
        self.write_release()

    def _declare_services(self):
        serve = "-m blixard serve --no-worker"
        no_client = {"BLIXARD_SERVER": "", "BLIXARD_TOKEN": ""}
        for host in NODE_HOSTS:
            self._add(f"node-{host}", serve, "listening on", host == 1, host, **no_client)
        for group in GROUPS:
            is_steady = group == "steady"
            jobs = f"-m blixard worker --slots 3 --sandboxes 4 --label group={group}"
            django = "-m django blixard worker --processes 1 --concurrency 3"
            celery = f"-m celery -A shop worker -c 2 -Q celery,serial -l info -n {group}@soak"
            self._add(f"worker-jobs-{group}", jobs, "accepting up to", is_steady, WORKER_HOST)
            self._add(f"worker-django-{group}", django, "opened session", is_steady, WORKER_HOST)
            self._add(f"worker-celery-{group}", celery, " ready.", is_steady, WORKER_HOST)
            self._add(f"client-sandbox-{group}", f"sandbox_client.py {group}", "sending")
        for name in ("django", "map", "celery", "workflow"):
            self._add(f"client-{name}", f"{name}_client.py", "sending")
        for service in self.select("celery"):
            service.variables["PYTHONPATH"] = str(celery_packages())
        for service in self.select("restarted"):
            service.variables["BLIXARD_SERVER"] = ",".join(reversed(self.urls))

    def _add(self, name, arguments, ready, is_steady=True, host=CLIENT_HOST, **variables):
        variables["BLIXARD_STORAGE__DATA_DIR"] = str(self.directory / name)
        self.services[name] = Service(name, arguments, ready, variables, is_steady, host)

    def select(self, *words):
        """Return the services whose names contain all of these words."""
        return [service for name, service in self.services.items() if all(word in name for word in words)]

    def list_processes(self, host):
        return [service.process for service in self.services.values() if service.host == host and service.process]

    def set_token(self, token):
        """Give later processes this token, and let them trust the cluster's certificate authority."""
        authority = self.nodes[0].data_dir / "tls/authority.crt"
        self.environment["BLIXARD_TOKEN"] = token
        self.environment["BLIXARD_SERVER__CA_FILE"] = str(authority)

    def connect(self, urls=None, **options):
        token = self.environment["BLIXARD_TOKEN"]
        authority = Path(self.environment["BLIXARD_SERVER__CA_FILE"])
        return connect(",".join(urls or self.urls), token=token, ca_file=authority, **options)

    def write_release(self):
        """Copy the applications to a new directory, which later processes start in."""
        self.release += 1
        self._code = self.directory / f"release-{self.release}"
        shutil.copytree(HERE / "programs", self._code)
        values = {"NUMBER": self.release, "LEDGER": str(self.records.ledger), "DATABASE": str(self.directory / "db")}
        (self._code / "release.py").write_text("".join(f"{name} = {value!r}\n" for name, value in values.items()))

    def _spawn(self, arguments, variables, host, **streams):
        command = [*self.network.command(host), self.python, *arguments]
        return self.tree.start(command, cwd=self._code, env=self.environment | variables, **streams)

    def run(self, *arguments, host=CLIENT_HOST, **variables):
        """Run Python with these arguments, and return its output."""
        process = self._spawn(arguments, variables, host, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        output, errors = process.communicate(timeout=TIMEOUT)
        assert process.returncode == 0, errors
        return output

    def start(self, *services):
        offsets = []
        for service in services:
            with (self.records.logs / service.name).open("ab") as log:
                offsets.append(log.tell())
                arguments = service.arguments.split()
                service.process = self._spawn(arguments, service.variables, service.host, stdout=log, stderr=log)
        for service, offset in zip(services, offsets, strict=True):
            self._wait_until_ready(service, offset)

    def _read_log(self, service, offset=0):
        with (self.records.logs / service.name).open(errors="replace") as log:
            log.seek(offset)
            return log.read()

    def _wait_until_ready(self, service, offset):
        def is_ready():
            output = self._read_log(service, offset)
            assert service.process.poll() is None, f"{service.name} did not start: {output[-1500:]}"
            return service.ready in output

        until(is_ready, f"{service.name} has started", patience=TIMEOUT)

    def stop(self, *services, number=signal.SIGTERM):
        """Signal the main processes. They must take their children with them."""
        running = [service for service in services if service.process]
        for service in running:
            service.process.send_signal(number)
        for service in running:
            with self.records.collecting(f"stopping {service.name}"):
                code = service.process.wait(TIMEOUT)
                assert code == 0 or number == signal.SIGKILL, f"exit code {code}: {self._read_log(service)[-500:]}"
            service.process.kill()
            service.process = None

    def restart_crashed(self):
        for service in self.services.values():
            if service.process and service.process.poll() is not None:
                self.records.add_violation(f"{service.name} exited by itself: {self._read_log(service)[-500:]}")
                with self.records.collecting(f"restarting {service.name}"):
                    self.start(service)

    def wait_for_cluster(self, condition=lambda view: view.tolerates == 1 and view.leader):
        """Return the status of the cluster once it meets the condition. By default, all nodes must be healthy."""

        def check():
            with contextlib.suppress(Unavailable):
                view = client.cluster()
                return condition(view) and view

        with self.connect(self.urls[1:]) as client:  # The first node may be suspended.
            return until(check, "the cluster has recovered", patience=TIMEOUT)
