"""A failure prints its history. Histories are not shrunk, which would take minutes: they are short already."""

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.internal.conjecture.engine import ConjectureRunner
from hypothesis.stateful import run_state_machine_as_test

from blixard.domain.rules.options import OPTIONS
from tests.conformance.services.life_cycle.functions import DRAWN, IRRELEVANT
from tests.conformance.services.life_cycle.machine import MAX_ACTIONS, LifeCycle
from tests.seeds import choose_seed


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("number", "histories"),
    [
        (11, 20),
        pytest.param(0, 150, marks=pytest.mark.integration),
        *(pytest.param(n, 500, marks=pytest.mark.release) for n in range(1, 11)),
    ],
)
def test_histories_follow_the_rules(number, histories, monkeypatch):
    # Otherwise, four histories in five would be slight variations of another. Hypothesis has no setting for this.
    monkeypatch.setattr(ConjectureRunner, "generate_mutations_from", lambda _runner, _data: None)
    chosen = settings(
        max_examples=histories,
        stateful_step_count=MAX_ACTIONS,
        phases=[Phase.generate],
        database=None,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(seed(choose_seed(number))(LifeCycle), settings=chosen)


def test_every_option_is_drawn_or_irrelevant():
    classified = [*DRAWN, *(name for names in IRRELEVANT.values() for name in names)]
    assert sorted(classified) == sorted(OPTIONS)
