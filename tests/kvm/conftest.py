import functools
from pathlib import Path

import pytest

from tests.cache import CACHE
from tests.conformance.hypervisor.rig import NESTED_ATTEMPTS
from tests.kvm.host import (
    DATA_DIR,
    HYPERVISORS,
    SECONDS,
    SETTINGS,
    blixard,
    documented_command,
    documented_unit,
    is_listening,
    run,
)
from tests.tiers import OUTER_GUEST_MARKER
from tests.waiting import until


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Print a failure at once, since a run is long, and add the journal, which is discarded with the machine."""
    report = yield
    if report.failed and OUTER_GUEST_MARKER.exists():
        journal = run("journalctl", "--lines=40", "--no-hostname", check=False).stdout
        # A unit may have restarted long before the test that notices it.
        units = ("--unit=blixard", "--unit=blixard-worker")
        journal += "\nThe units since boot:\n" + run("journalctl", "--no-hostname", *units, check=False).stdout
        item.config.get_terminal_writer().line(f"\n{report.longreprtext[-3000:]}\n{journal}")
    return report


@pytest.fixture(scope="session")
def prepare():
    """Create the service user as the docs say, and return a function that runs ``vm setup`` for a hypervisor."""
    run(*documented_command("useradd"))
    run(*documented_command("usermod"))
    (DATA_DIR / "vm").mkdir()
    run("cp", "-r", CACHE / "vm/images", DATA_DIR / "vm")
    run("chown", "-R", "blixard:", DATA_DIR)
    return functools.cache(set_up)


@pytest.fixture(scope="session")
def prepared(prepare):
    return {name: prepare(name) for name in HYPERVISORS}


def set_up(hypervisor):
    for _ in range(NESTED_ATTEMPTS):
        done = blixard("vm", "setup", check=False, BLIXARD_VM__HYPERVISOR=hypervisor)
        if done.returncode == 0 and "with kvm" in done.stdout:
            return done.stdout
    raise AssertionError(done.stdout + done.stderr)


@pytest.fixture(scope="package")
def services(prepared):
    """Start the documented units: the server, whose worker uses QEMU, and a worker that uses Firecracker."""
    for name in ("blixard", "blixard-worker"):
        path = f"/etc/systemd/system/{name}.service"
        Path(path).write_text(documented_unit(path))
    variables = SETTINGS | {"BLIXARD_WORKER__LABELS": "hypervisor=qemu"}
    run("systemctl", "set-environment", *(f"{name}={value}" for name, value in variables.items()))
    token = blixard("token", "create", "farm", "--role", "worker").stdout.strip()
    Path("/etc/blixard-worker.env").write_text(
        f"BLIXARD_SERVER=http://127.0.0.1:3020\nBLIXARD_TOKEN={token}\n"
        "BLIXARD_WORKER__TYPES=process,firecracker\nBLIXARD_WORKER__LABELS=hypervisor=firecracker\n"
    )
    run("systemctl", "daemon-reload")
    run("systemctl", "start", "blixard", "blixard-worker")
    until(lambda: is_listening(3020), "the server", patience=SECONDS)
    yield
    run("systemctl", "stop", "blixard-worker", "blixard")
    assert run("pgrep", "--list-full", "--uid", "blixard", check=False).stdout == ""
