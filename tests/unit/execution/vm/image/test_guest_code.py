"""The guest library has all that a job can import, and runs on the oldest Python that a job can have."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from blixard.execution.images.interpreters import find_python
from blixard.execution.images.runtime import MIN_PYTHON
from blixard.execution.vm.image.cpio import CpioEntry
from blixard.execution.vm.image.guest_code import ADAPTERS, LIBRARY, find_guest_code, init_script
from blixard.execution.vm.image.python_packages import AGENT_PACKAGES
from tests.support.environments import install_for_oldest_python

pytestmark = pytest.mark.integration

OPTIONAL_PACKAGES = ("aiohttp", "cloudpickle", "httptools", "packaging", "platformdirs", "uvloop")
"""A job needs these only for some features, and then gets them from its image."""
START = """
import blixard.execution.guest.agent
import blixard.execution.guest.runner
import blixard.sdk.replay.run
from blixard import *
from blixard.testing import fake_job
import os
os.environ["BLIXARD_JOB_ID"] = "job"
App("app").job(schedule="0 3 * * *", timezone="Europe/Paris")
"""


@pytest.fixture(scope="module")
def code() -> tuple[CpioEntry, ...]:
    return find_guest_code()


@pytest.fixture(scope="module")
def library(code, tmp_path_factory):
    directory = tmp_path_factory.mktemp("guest")
    for entry in code:
        path = directory / entry.path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(entry.data)
    return directory / LIBRARY


def run_as_guest(program: str, library: Path, packages: tuple[str, ...]) -> None:
    paths = [str(library), str(install_for_oldest_python(*packages))]
    command = [find_python(MIN_PYTHON).executable, "-I", "-S", "-c", f"import sys; sys.path[:0] = {paths}\n{program}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_the_agent_and_the_public_names_need_only_the_guests_packages(library):
    run_as_guest(START, library, AGENT_PACKAGES)


def test_every_module_can_be_imported(library):
    """The adapters, which need their frameworks, are only compiled."""
    names = [path.relative_to(library).with_suffix("").parts for path in library.glob("blixard/**/*.py")]
    modules = sorted(".".join(parts).removesuffix(".__init__") for parts in names if parts[1] not in ADAPTERS)
    assert {"blixard.sdk.child_options", "blixard.sandboxes.agent.in_vm", "blixard.client.http"} <= set(modules)
    program = (
        f"import compileall; assert compileall.compile_dir({str(library)!r}, quiet=1)\nimport {', '.join(modules)}"
    )
    run_as_guest(program, library, (*AGENT_PACKAGES, *OPTIONAL_PACKAGES))


def test_nothing_of_the_server_is_in_it(code: tuple[CpioEntry, ...]) -> None:
    paths = [entry.path.removeprefix(f"{LIBRARY}/blixard/") for entry in code]
    unwanted = ("server/", "cli/", "core/", "embedded/", "execution/worker/", "execution/vm/", "sandboxes/fleet/")
    assert [path for path in paths if path.startswith(unwanted)] == []
    assert sum(len(entry.data or b"") for entry in code) < 4_500_000  # Every VM keeps the library in its memory.


def test_it_is_in_order_and_the_same_each_time(code: tuple[CpioEntry, ...]) -> None:
    assert list(code) == sorted(code, key=lambda entry: entry.path)
    assert find_guest_code() == code
    assert f"{LIBRARY}/start_agent.py" in [entry.path for entry in code]


def test_the_init_script_is_a_script() -> None:
    assert init_script().startswith(b"#!/bin/busybox sh\n")
    subprocess.run(["sh", "-n"], input=init_script(), check=True)
