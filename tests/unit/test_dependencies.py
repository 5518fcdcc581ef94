"""The version ranges in pyproject.toml, and the pins."""

import tomllib

from packaging.requirements import Requirement

from blixard.server.api.http.uvicorn_version import TESTED_VERSION
from tests.support.environments import CONSTRAINTS, ROOT


def test_tested_uvicorn_is_the_pin():
    pins = [line for line in CONSTRAINTS.read_text().splitlines() if line.startswith("uvicorn==")]
    assert pins == [f"uvicorn=={TESTED_VERSION}"]


def test_only_celery_is_capped():
    """A cap with a platform marker counts too, because uv locks a project for all platforms."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    groups = {"": project["dependencies"], **project["optional-dependencies"]}
    capped = [
        (extra, requirement.name)
        for extra in groups.keys() - {"dev", "docs"}
        for requirement in map(Requirement, groups[extra])
        if any(clause.operator not in {">=", ">", "!="} for clause in requirement.specifier)
    ]
    assert capped == [("celery", "celery")]
