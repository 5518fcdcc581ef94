"""Builds and persistent sandboxes on each hypervisor, in embedded mode as the service user."""

import functools
import shutil
import sys

import pytest

from tests.kvm.host import DATA_DIR, HYPERVISORS, SETTINGS, run
from tests.support.microvm import busybox_layout

pytestmark = pytest.mark.timeout(1800)
DIRECTORY = DATA_DIR / "sandboxes"


@pytest.fixture(params=HYPERVISORS)
def variables(request, prepare):
    """Settings with a new data directory. Each sandbox pauses when its client exits."""
    prepare(request.param)
    run("mkdir", "--mode=700", DIRECTORY, user="blixard")
    yield SETTINGS | {
        "BLIXARD_STORAGE__DATA_DIR": str(DIRECTORY / "data"),
        "BLIXARD_VM__DIRECTORY": str(DATA_DIR / "vm"),
        "BLIXARD_VM__HYPERVISOR": request.param,
        "BLIXARD_SANDBOX__DISK": "64MiB",
        "BLIXARD_SANDBOX__LINGER": "0",
    }
    shutil.rmtree(DIRECTORY)


@pytest.fixture
def blixard(variables):
    return lambda *arguments, **changed: run(
        "blixard", *arguments, **{"user": "blixard"} | variables | changed
    ).stdout.strip()


def test_a_sandbox_survives_pauses_a_fork_and_a_crash(variables, pytestconfig):
    program = sys.executable, "-m", "tests.vm.sandbox_checks"
    print(run(*program, user="blixard", cwd=pytestconfig.rootpath, seconds=1200, **variables).stdout)


def test_a_base_is_built_and_run(blixard):
    base = busybox_layout(DIRECTORY / "base")
    image = "--base", base, "--run", "test -b /dev/vdc && id -u > /built"
    assert blixard("run", "--isolation", "maximum", *image, "--", "sh", "-c", "cat /built; id -u") == "0\n1000"


@pytest.mark.parametrize("variables", ["firecracker"], indirect=True)
def test_root_resumes_memory_and_another_hypervisor_only_the_disk(blixard, prepared):
    """Root's Firecracker runs as another user, who must be able to reopen the disks."""
    run("cp", "-r", DATA_DIR / "vm", DIRECTORY)
    sandbox = functools.partial(blixard, "sandbox", user="root", BLIXARD_VM__DIRECTORY=str(DIRECTORY / "vm"))
    sandbox("create", "box", "--isolation", "maximum")
    sandbox("exec", "box", "--", "sh", "-c", "echo disk > /etc/note; echo memory > /run/note")
    read = "exec", "box", "--", "sh", "-c", "cat /etc/note /run/note; true"
    assert sandbox(*read) == "disk\nmemory"
    assert sandbox(*read, BLIXARD_VM__HYPERVISOR="qemu") == "disk"
