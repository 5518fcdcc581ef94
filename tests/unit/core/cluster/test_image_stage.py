"""The stage of the Dockerfile that compiles the store gets only a few files. CI builds no image."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[4]


def test_the_stage_has_every_module_that_the_build_imports(tmp_path):
    copies = re.findall(
        r"^COPY (src/blixard/.+) /(source/\S+)$", (ROOT / "deploy/Dockerfile").read_text(), re.MULTILINE
    )
    for sources, target in copies:
        (tmp_path / target).mkdir(parents=True, exist_ok=True)
        for source in sources.split():
            shutil.copy(ROOT / source, tmp_path / target)
    command = [sys.executable, "-E", "-S", "-c", "import blixard.core.cluster.binding"]
    done = subprocess.run(command, cwd=tmp_path / "source", capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
