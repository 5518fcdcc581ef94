"""What the adapters of all frameworks promise, with real processes, and the providers' real clients."""

import subprocess
import threading
from collections import Counter
from pathlib import Path

import pytest

from blixard.agents import answer, list_requests
from tests.support.agent_site import count_events, is_suspended, open_site
from tests.support.model_provider import Reply, serve_model
from tests.waiting import PATIENCE, until

PROGRAMS = Path(__file__).with_name("agent_programs")
READER = """
import sys, blixard
with open("screen", "ab", buffering=0) as screen:
    for text in blixard.App("shop").handle(sys.argv[1]).stream(on_restart=lambda: screen.truncate(0)):
        screen.write(text.encode())
"""


@pytest.fixture
def provider(monkeypatch):
    with serve_model(None) as provider:
        for name, value in provider.variables.items():
            monkeypatch.setenv(name, value)
        yield provider


@pytest.fixture(params=sorted(PROGRAMS.glob("with_*.py")), ids=lambda path: path.stem.removeprefix("with_"))
def site(request, provider, tmp_path):
    with open_site(tmp_path, (PROGRAMS / "shop.py").read_text() + request.param.read_text()) as site:
        yield site


@pytest.mark.timeout(400)
def test_only_the_interrupted_call_repeats(site, provider, tmp_path, request):
    turns, has_crashed, screen = Counter(), threading.Event(), tmp_path / "screen"

    def interrupted_answer():
        yield from ("Yes,", " you can")
        has_crashed.wait(PATIENCE)

    def script(request):
        turns[turn := len(request.outputs)] += 1
        if turn < 3:
            call = [("work", {"name": "first"}), ("work", {"name": "slow"}), ("refund", {})][turn]
            return Reply(["" if turn else "Let me see. "], [call])
        return Reply(interrupted_answer() if turns[turn] == 1 else ["No:", *(f" {each}" for each in request.outputs)])

    provider.script = script
    (tmp_path / "closed-slow").touch()
    job = site.project.shop.ask.submit("May I?")
    screen.touch()
    reader = subprocess.Popen(**site.python("-c", READER, job.id))
    request.addfinalizer(lambda: (reader.kill(), reader.wait()))

    until(lambda: count_events(site)["slow"], "the tool runs")
    site.crash()
    (tmp_path / "closed-slow").unlink()
    site.start()

    until(lambda: is_suspended(job), "the job waits without a slot")
    site.crash()
    site.start()
    [pending] = list_requests(job)
    assert count_events(site)["refund"] == 0
    answer(pending["id"], True, client=site.project.client)

    until(lambda: screen.read_text() == "Let me see. Yes, you can", "the reader has half of the answer")
    site.crash()
    has_crashed.set()
    site.start()

    assert job.result(timeout=PATIENCE) == "No: first slow refunded"
    assert reader.wait(PATIENCE) == 0
    assert screen.read_text() == "".join(job.stream()) == "Let me see. No: first slow refunded"
    assert turns == {0: 1, 1: 1, 2: 1, 3: 2}
    assert [count_events(site)[event] for event in ("first", "slow", "refund")] == [1, 2, 1]


def test_fifty_runs_overlap_in_one_process(site, provider):
    everyone = threading.Barrier(50, timeout=PATIENCE)

    def script(request):
        everyone.wait()
        return Reply(request.prompts)

    provider.script = script
    prompts = [f"question {number}" for number in range(50)]
    assert list(site.project.shop.ask.submit_batch(prompts).results(ordered=True)) == prompts
    assert len(set(site.project.pids("job"))) == 1
