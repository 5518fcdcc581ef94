"""Durable agents on a real server and worker, which are killed."""

import subprocess
from pathlib import Path

import pytest

from tests.support.agent_site import count_events, is_suspended, open_site
from tests.waiting import PATIENCE, until

SOURCE = (Path(__file__).with_name("pydantic_ai_programs") / "counted_agent.py").read_text()
APPROVE = """
import sys
from blixard.pydantic_ai import resolve_external_event
resolve_external_event(sys.argv[1], {"approvals": {sys.argv[2]: True}})
"""


@pytest.mark.timeout(400)
@pytest.mark.parametrize("function", ["ordinary", pytest.param("workflow", marks=pytest.mark.release)])
def test_only_the_interrupted_call_repeats(tmp_path, function):
    for event in ("model1", "slow"):
        (tmp_path / f"closed-{event}").touch()
    with open_site(tmp_path, SOURCE) as site:
        job = getattr(site.project.shop, function).submit("go")
        until(lambda: count_events(site)["model1"], "the second model request runs")
        site.crash()
        (tmp_path / "closed-model1").unlink()
        site.start()

        until(lambda: sum("tool work" in step.name for step in job.detail().steps) == 2, "the fast tool is stored")
        site.crash()
        (tmp_path / "closed-slow").unlink()
        site.start()

        until(lambda: is_suspended(job), "the job waits without a slot")
        site.crash()
        site.start()
        subprocess.run(**site.python("-c", APPROVE, *(tmp_path / "approval").read_text().split()), check=True)

        assert job.result(timeout=PATIENCE) == "first slow fast refunded"
        once = dict.fromkeys(["model0", "first", "fast", "model2", "ask", "refund", "model3"], 1)
        assert count_events(site) == {**once, "model1": 2, "slow": 2}
        shown = subprocess.check_output(**site.python("-m", "blixard", "job", job.id), text=True)
        assert "clerk: tool refund" in shown


def test_fifty_runs_overlap_in_one_process(tmp_path):
    (tmp_path / "closed-think").touch()
    with open_site(tmp_path, SOURCE) as site:
        batch = site.project.shop.ordinary.submit_batch(["think"] * 50)
        until(lambda: count_events(site)["think"] >= 50, "all model requests run at once")
        (tmp_path / "closed-think").unlink()
        assert list(batch.results()) == ["thought"] * 50
        assert len(set(site.project.pids("think"))) == 1
