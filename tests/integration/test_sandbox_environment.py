"""A job sees what programs need of the worker's Python environment, and nothing else that is kept there."""

from __future__ import annotations

import json
import shutil
import site
import subprocess
import tempfile
import venv
from collections.abc import Iterator
from pathlib import Path

import pytest

from blixard.execution.backends.sandbox import layout

pytestmark = pytest.mark.sandboxed

SECRETS = ("pip.conf", ".env", "bin/activate", "bin/postactivate", "etc/tool/token.json", "src/mine/.env", "notes/a")
NEEDED = ("share/tool/data", "etc/tool/defaults.json", "models/weights", "src/mine/mine/__init__.py")
PROGRAM = """
import asyncio, json, os, sys
from pathlib import Path
from tests.support.sandbox_backend import Grants, SandboxBackend, function, run, run_command, settings_of

prefix, place = Path(sys.prefix), Path(sys.argv[1])

async def read(backend, **grants):
    _, seen = await run_command(backend, "sh", "-c", f"cd {prefix}; grep -rlsx marker .", grants=Grants(**grants))
    return sorted(name.removeprefix("./") for name in seen.stdout.split())

async def main():
    backend = SandboxBackend(settings_of(place))
    await backend.start()
    found = {"first": await read(backend)}
    _, seen = await run_command(backend, "sh", "-c", f". {prefix}/bin/activate && python -c 'import mine; print(1)'")
    found["import"] = seen.stdout
    outcome, _ = await run(backend, function(place, "import mine; return 1"))
    found["function"] = outcome.error and str(outcome.error)
    found["file"] = await read(backend, read=(f"{prefix}/.env",))
    found["all"] = await read(backend, read=(str(prefix),))
    await read(backend)
    (prefix / "new").write_text("marker")  # Editors replace a file, and its mask goes with the old one.
    (prefix / "new").replace(prefix / "bin/activate")
    found["edited"] = await read(backend)
    (prefix / "include").mkdir()
    (prefix / "include/late.h").write_text("marker")
    found["installed"] = await read(backend)
    await backend.stop()
    print(json.dumps(found))

asyncio.run(main())
"""


@pytest.fixture(params=["/var/tmp", "/tmp"])
def prefix(request: pytest.FixtureRequest) -> Iterator[Path]:
    """A virtual environment with this one's packages, a package with data files, and an editable install."""
    with tempfile.TemporaryDirectory(dir=request.param) as name:
        made = Path(name, "venv")
        venv.create(made, symlinks=True)
        shutil.rmtree(made / "include")
        for path in (made / each for each in (*SECRETS, *NEEDED)):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text("marker = 1\n'''\nmarker\n'''\n")
        [packages] = made.glob("lib/python*/site-packages")
        paths = (*site.getsitepackages(), str(Path(layout.package_directory()).parent), str(made / "src/mine"))
        (packages / "paths.pth").write_text("\n".join(paths))
        (packages / "tool-1.dist-info").mkdir()
        (packages / "tool-1.dist-info/RECORD").write_text("".join(f"../../../{each},,\n" for each in NEEDED[:3]))
        yield made


def test_a_job_sees_what_is_installed_and_what_is_granted(prefix: Path) -> None:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as place:
        command = [prefix / "bin/python", "-c", PROGRAM, place]
        ran = subprocess.run(command, capture_output=True, text=True, check=False, cwd=Path(__file__).parents[2])
    assert ran.returncode == 0, ran.stderr
    found = json.loads(ran.stdout)
    assert found["first"] == found["edited"] == sorted(NEEDED)
    assert (found["import"], found["function"]) == ("1\n", None)
    assert found["file"] == sorted((*NEEDED, ".env"))
    assert found["all"] == sorted((*NEEDED, *SECRETS))
    assert found["installed"] == sorted((*NEEDED, "include/late.h"))
