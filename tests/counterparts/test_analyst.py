"""The analyst example, on each framework for which it has a file, with a server that is killed while it waits."""

import re
import shutil
import subprocess
import sys

import pytest

from blixard.protocol.boxes import SandboxState
from tests.support.agent_site import is_suspended, open_site
from tests.support.examples import EXAMPLES
from tests.waiting import PATIENCE, until

ANALYST = EXAMPLES / "analyst"
FRAMEWORKS = sorted(path.stem.removeprefix("with_") for path in ANALYST.glob("with_*.py"))
TEXT = "Adding up the sales.\nFinding the best region.\nPublishing the report.\npublished: south sells most\n"


@pytest.fixture
def site(tmp_path, monkeypatch):
    shutil.copytree(ANALYST, tmp_path, dirs_exist_ok=True)
    monkeypatch.syspath_prepend(tmp_path)
    try:
        with open_site(tmp_path, (ANALYST / "analyst.py").read_text(), OPENAI_AGENTS_DISABLE_TRACING="1") as site:
            yield site
    finally:
        sys.modules.pop("tools", None)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_example(site, framework):
    command = site.python("shop.py", "ask", "Who sells most?", framework)
    with subprocess.Popen(**command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as reader:
        try:
            job_id = next(line for line in reader.stderr if "requests" in line).split()[-1]
            job = site.project.shop.app.handle(job_id)
            until(lambda: job.detail().attempts and is_suspended(job), "the job waits without a slot")
            site.crash()
            site.start()
            listed = subprocess.check_output(**site.python("shop.py", "requests", job_id), text=True)
            assert "south sells most" in listed
            [request_id] = re.findall(r"analyst\.py approve (\S+)", listed)
            subprocess.run(**site.python("shop.py", "approve", request_id), check=True)
            text = reader.communicate(timeout=PATIENCE)[0]
        finally:
            reader.kill()
    assert text == TEXT
    assert (site.project.home / f"reports/{job_id}.txt").read_text() == "south sells most"
    assert [sandbox.state for sandbox in site.project.client.sandboxes.list()] in ([], [SandboxState.ENDED])
