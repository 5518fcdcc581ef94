"""The version ranges in pyproject.toml, the pins, and the private parts of asyncio that Blixard reads."""

import re
import subprocess
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from blixard.execution.images.interpreters import find_python
from blixard.execution.images.runtime import MIN_PYTHON
from blixard.server.api.http.uvicorn_version import TESTED_VERSION
from tests.support.environments import CONSTRAINTS, ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def test_tested_uvicorn_is_the_pin():
    pins = [line for line in CONSTRAINTS.read_text().splitlines() if line.startswith("uvicorn==")]
    assert pins == [f"uvicorn=={TESTED_VERSION}"]


def test_only_what_we_patch_is_capped():
    """A cap with a platform marker counts too, because uv locks a project for all platforms."""
    groups = {"": PROJECT["dependencies"], **PROJECT["optional-dependencies"]}
    capped = [
        (extra, requirement.name)
        for extra in groups.keys() - {"dev", "docs"}
        for requirement in map(Requirement, groups[extra])
        if any(clause.operator not in {">=", ">", "!="} for clause in requirement.specifier)
    ]
    assert sorted(capped) == [("celery", "celery"), ("openai-agents", "openai-agents")]


def test_openai_agents_is_capped_at_the_tested_minor_version():
    [requirement] = map(Requirement, PROJECT["optional-dependencies"]["openai-agents"])
    tested = Version(re.search(r"^openai-agents==(\S+)", CONSTRAINTS.read_text(), re.MULTILINE)[1])
    assert tested in requirement.specifier
    assert f"{tested.major}.{tested.minor + 1}" not in requirement.specifier


PRIVATE_ASYNCIO = """
import asyncio

async def fail():
    raise ValueError

async def main():
    [(callback, _context)] = asyncio.current_task()._callbacks  # job/callers.py
    assert callback.__name__ == "_run_until_complete_cb"

    failed = asyncio.create_task(fail())
    await asyncio.wait([failed])
    assert failed._log_traceback  # job/unwinding.py
    failed.exception()
    assert not failed._log_traceback

asyncio.run(main())
"""


@pytest.mark.parametrize("python", [None, pytest.param(MIN_PYTHON, marks=pytest.mark.integration)])
def test_asyncio_has_the_private_attributes_that_are_read_with_a_default(python):
    done = subprocess.run([find_python(python).executable, "-c", PRIVATE_ASYNCIO], capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
