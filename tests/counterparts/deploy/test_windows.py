"""Windows Python under Wine, as a client of the Compose stack."""

import pytest

from tests.counterparts.deploy.podman_rig import ROOT
from tests.counterparts.install import find_uv, install, run
from tests.support.without_lazy import copy_without_lazy_imports


@pytest.fixture
def programs(host):
    """Return a directory whose ``python`` and ``blixard`` start Windows Python."""
    python, directory = install("windows_python") / "env", host.directory / "bin"
    target = ("--python-platform=windows", "--python-version=3.14", "--target", python / "Lib/site-packages")
    needs = ("-r", ROOT / "pyproject.toml", "-c", ROOT / "scripts/constraints.txt")
    run(find_uv(), "pip", "install", "--quiet", "--system-certs", *target, *needs)
    directory.mkdir()
    source = copy_without_lazy_imports(ROOT / "src", host.directory / "src")
    settings = f"WINEPREFIX='{host.directory}/wine' WINEDEBUG=-all WINEDLLOVERRIDES=mscoree,mshtml="
    settings += f" WINEPATH='Z:{python}/Library/bin' PYTHONPATH='Z:{source}'"
    # Wine's services would otherwise inherit the pipes of each command, and keep them open for seconds.
    host.run("sh", "-ec", f"export {settings}; mkdir wine; exec >wine.log 2>&1; wineserver --persistent; wineboot")
    for name, arguments in (("python", ""), ("blixard", "-m blixard")):
        (directory / name).write_text(f"#!/bin/sh\n{settings} exec wine '{python}/python.exe' {arguments} \"$@\"\n")
        (directory / name).chmod(0o755)
    return directory


def test_tutorial_and_client_tasks(stack, programs):
    stack.run_tutorial(programs)
    (empty := stack.host.directory / "client").mkdir()
    result = stack.host.run(programs / "python", ROOT / "tests/support/client_program.py", cwd=empty, env=stack.client)
    assert result.stdout == "passed on win32\n"
