"""Two teams work on one server, with random actions on every route, page, command and tool of agents: nothing of one is
in the answers to the other.

The short form is part of the tests. ``make soak`` runs it for an hour: ``BLIXARD_TEST_TEAM_SECONDS=3600``.
``BLIXARD_TEST_SEED`` repeats the
choices of a run.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.release import cells
from tests.seeds import choose_seed
from tests.team.commands import find_untried
from tests.team.leaky_server import VARIABLE
from tests.team.pages import ASKED, action_of
from tests.team.routes import find_missing
from tests.team.site import opened

SECONDS = float(os.environ.get("BLIXARD_TEST_TEAM_SECONDS") or 300)
MOST_SHOWN = 10


@pytest.mark.timeout(SECONDS + 900)
@pytest.mark.parametrize("seconds", cells([30, SECONDS], ci=[30]), ids=["short", "long"])
async def test_no_team_is_told_of_the_other_or_harmed_by_it(tmp_path: Path, seconds: float) -> None:
    seed = choose_seed()
    with opened(tmp_path, seed) as site:
        faults = await site.run(seconds)
        print(f"{site.witness.read} answers read")
    assert not faults, f"{len(faults)} broken promises:\n" + "\n".join(faults[:MOST_SHOWN])
    assert all(len(work.ended) > 1 for work in site.work)

    asked = {action for team in site.teams for action in team.asked}
    assert not find_untried(asked), "tests/team/commands.py says what is typed"
    assert not {action_of(page) for page in ASKED} - asked, "tests/team/pages.py says what is visited"
    missing = find_missing(action for team in site.teams for action in team.done)
    refused = {name: site.teams[0].refused.get(name) for name in missing}
    assert not refused, f"no team could do this; tests/team/routes.py says what is asked: {refused}"


@pytest.mark.timeout(180)
@pytest.mark.parametrize("statement", cells(["find_job", "list_webhooks", "remove_schedule"], ci=["find_job"]))
async def test_a_planted_leak_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, statement: str) -> None:
    """The test of the test: one statement of this server looks into all namespaces."""
    monkeypatch.setenv(VARIABLE, statement)
    with opened(tmp_path, 1, program="tests.team.leaky_server") as site:
        assert await site.intrude()
