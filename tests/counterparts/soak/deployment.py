"""The processes of the soak: three nodes, and the workers and clients of each application.

A restart would hide a leak. Therefore the clients, one node and one worker of each type are *steady*: they run from
the upgrade to the end. The other nodes and workers are killed and deployed.
"""

import contextlib
import dataclasses
import shutil
import signal
import subprocess
from pathlib import Path

from blixard.core.cluster.addresses import DEFAULT_HTTP_PORT
from blixard.errors import Unavailable
from tests.cluster.addresses import pick_host
from tests.compat.run_programs import users_environment
from tests.counterparts.soak.environments import celery_packages, previous_python
from tests.support.fleet import connect
from tests.waiting import until

HERE = Path(__file__).parent
TIMEOUT = 240
GROUPS = ("steady", "restarted")


@dataclasses.dataclass
class Service:
    name: str
    arguments: str
    """The arguments of Python."""
    ready: str
    """What it prints once it has started."""
    variables: dict
    is_steady: bool
    process: subprocess.Popen | None = None
    """None while it is meant to be down."""

    @property
    def data_dir(self):
        return Path(self.variables["BLIXARD_STORAGE__DATA_DIR"])


class Deployment:
    def __init__(self, directory, records, tree):
        self.directory = directory
        self.records = records
        self.tree = tree
        self.python = previous_python()
        self.release = 0
        self.hosts = [pick_host() for _ in range(3)]
        self.urls = [f"http://{host}:{DEFAULT_HTTP_PORT}" for host in self.hosts]
        self.environment = users_environment(directory / "home") | {
            "BLIXARD_SERVER": ",".join(self.urls),
            "BLIXARD_LEASES__DURATION": "20s",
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
        for number in (1, 2, 3):
            self._add(f"node-{number}", "-m blixard serve --no-worker", "listening on", number == 1, BLIXARD_SERVER="")
        for group in GROUPS:
            is_steady = group == "steady"
            jobs = f"-m blixard worker --slots 3 --sandboxes 4 --label group={group}"
            django = "-m django blixard worker --processes 1 --concurrency 3"
            celery = f"-m celery -A shop worker -c 2 -Q celery,serial -l info -n {group}@soak"
            self._add(f"worker-jobs-{group}", jobs, "accepting up to", is_steady)
            self._add(f"worker-django-{group}", django, "opened session", is_steady)
            self._add(f"worker-celery-{group}", celery, " ready.", is_steady)
            self._add(f"client-sandbox-{group}", f"sandbox_client.py {group}", "sending")
        for name in ("django", "map", "celery", "workflow"):
            self._add(f"client-{name}", f"{name}_client.py", "sending")
        for service in self.select("celery"):
            service.variables["PYTHONPATH"] = str(celery_packages())
        for service in self.select("restarted"):
            service.variables["BLIXARD_SERVER"] = ",".join(reversed(self.urls))

    def _add(self, name, arguments, ready, is_steady=True, **variables):
        variables["BLIXARD_STORAGE__DATA_DIR"] = str(self.directory / name)
        self.services[name] = Service(name, arguments, ready, variables, is_steady)

    def select(self, *words):
        """Return the services whose names contain all of these words."""
        return [service for name, service in self.services.items() if all(word in name for word in words)]

    def write_release(self):
        """Copy the applications to a new directory, which later processes start in."""
        self.release += 1
        self._code = self.directory / f"release-{self.release}"
        shutil.copytree(HERE / "programs", self._code)
        values = {"NUMBER": self.release, "LEDGER": str(self.records.ledger), "DATABASE": str(self.directory / "db")}
        (self._code / "release.py").write_text("".join(f"{name} = {value!r}\n" for name, value in values.items()))

    def _spawn(self, arguments, variables, **streams):
        return self.tree.start([self.python, *arguments], cwd=self._code, env=self.environment | variables, **streams)

    def run(self, *arguments, **variables):
        """Run Python with these arguments, and return its output."""
        process = self._spawn(arguments, variables, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        output, errors = process.communicate(timeout=TIMEOUT)
        assert process.returncode == 0, errors
        return output

    def start(self, *services):
        offsets = []
        for service in services:
            with (self.records.logs / service.name).open("ab") as log:
                offsets.append(log.tell())
                service.process = self._spawn(service.arguments.split(), service.variables, stdout=log, stderr=log)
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

        with connect(",".join(self.urls[1:])) as client:  # The first node may be suspended.
            return until(check, "the cluster has recovered", patience=TIMEOUT)
