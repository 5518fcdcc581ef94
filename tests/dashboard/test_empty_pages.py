"""Pages without anything to show suggest a command, which works as it is copied."""

from __future__ import annotations

import html
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.dashboard.site import Site
from tests.integration.serve_rig import running
from tests.support import own_user

pytestmark = pytest.mark.integration

SUGGESTED = re.compile(r"<pre>(.*?)</pre>", re.DOTALL)


@pytest.mark.timeout(120)
@pytest.mark.release
def test_commands_on_empty_pages_work_when_copied(tmp_path: Path) -> None:
    place = tmp_path / "place"
    place.mkdir()
    with running(tmp_path / "data", worker=True) as server:
        Site(server.url).ask("PUT", "/limits/api", {"concurrency": 2})
        suggested: dict[str, str] = {}
        # All are read before the first command fills them.
        for page in (
            "",
            "jobs",
            "batches",
            "schedules",
            "triggers",
            "queues",
            "limits/api",
            "sandboxes",
            "events",
            "namespaces",
        ):
            text = own_user.get(f"{server.url}/ui/{page}").raise_for_status().text
            (suggested[page],) = map(html.unescape, SUGGESTED.findall(text))
        environment = os.environ | {
            "BLIXARD_STORAGE__DATA_DIR": str(tmp_path / "data"),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }
        for page, command in suggested.items():
            done = subprocess.run(
                command, shell=True, check=False, cwd=place, env=environment, capture_output=True, text=True
            )
            assert done.returncode == 0, (page, command, done.stderr)
        states = {job["name"]: job["state"] for job in Site(server.url).ask("GET", "/jobs")["jobs"]}
        assert "failed" not in states.values(), states
