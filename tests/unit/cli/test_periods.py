"""A period that decides what is deleted needs a unit."""

import pytest

DELETING = [
    *(f"prune --yes {flag}" for flag in ("--since", "--until", "--ended-since", "--ended-until")),
    "cancel --yes --until",
    "sandbox create notes --keep",
    "sandbox extend notes --keep",
]


@pytest.mark.parametrize("command", DELETING)
@pytest.mark.parametrize(("period", "advice"), [("7", "7d or 7s"), ("86400", "86400s"), ("2M", "60d or 2m")])
def test_an_unclear_period_is_refused(shell, command, period, advice):
    said = shell.run(*command.split(), period)
    assert (said.code, f"write {advice}" in said.err) == (2, True)


def test_a_listing_accepts_seconds(shell):
    assert shell.run("jobs", "--since", "3600").code == 0
