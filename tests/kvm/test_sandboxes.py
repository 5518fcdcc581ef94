"""Builds and persistent sandboxes on each hypervisor, in embedded mode as the service user."""

import functools
import shutil

import pytest

from tests.kvm.host import DATA_DIR, HYPERVISORS, SETTINGS, run
from tests.support.microvm import busybox_layout

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture(params=HYPERVISORS)
def blixard(request, prepared):
    """The command, with its own data directory. Each sandbox pauses when a command exits."""
    directory = DATA_DIR / f"sandboxes-{request.param}"
    variables = SETTINGS | {
        "BLIXARD_STORAGE__DATA_DIR": str(directory),
        "BLIXARD_VM__DIRECTORY": str(DATA_DIR / "vm"),
        "BLIXARD_VM__HYPERVISOR": request.param,
        "BLIXARD_SANDBOX__LINGER": "0",
    }
    yield lambda *arguments, **changed: run("blixard", *arguments, user="blixard", **variables | changed).stdout.strip()
    shutil.rmtree(directory)


def test_memory_survives_pauses_and_forks(blixard):
    sandbox = functools.partial(blixard, "sandbox")
    sandbox("create", "first", "--isolation", "maximum")
    sandbox("code", "first", "import os; x = 41; os.system('echo kept > /etc/note')")
    sandbox("fork", "first", "second")
    assert sandbox("code", "second", "x += 1; os.remove('/etc/note'); print(x, os.getuid())") == "42 0"
    assert sandbox("code", "first", "print(x, open('/etc/note').read())") == "41 kept"
    for hypervisor in HYPERVISORS:  # One of them cannot use the memory.
        assert sandbox("exec", "first", "--", "cat", "/etc/note", BLIXARD_VM__HYPERVISOR=hypervisor) == "kept"
    assert sandbox("code", "first", "print('x' in dir())") == "False"


def test_a_base_is_built_and_run(blixard):
    base = busybox_layout(DATA_DIR.with_name("blixard-base"))
    image = "--base", base, "--run", "test -b /dev/vdc && id -u > /built"
    assert blixard("run", "--isolation", "maximum", *image, "--", "sh", "-c", "cat /built; id -u") == "0\n1000"
