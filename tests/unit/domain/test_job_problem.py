"""Errors are one problem if they differ only in numbers and quoted parts."""

from __future__ import annotations

import pytest

from blixard.domain.rules.job_problem import MAX_LINE, KnownProblems, ProblemKey, find_first_line, normalize_message
from blixard.domain.rules.limits import MAX_JOB_PROBLEMS, MAX_PATTERNS
from tests.seeds import seeded

SEED = 20261223


@pytest.mark.parametrize(
    ("line", "pattern"),
    [
        ("[Errno 13] Permission denied: '/srv/in/4717.csv'", "[Errno …] Permission denied: …"),
        ("can't read \"a b\" of it's owner", "can't read … of it's owner"),
        ("no answer from 10.0.0.7:5432 after 3.5 s", "no answer from … after … s"),
        ("job_01jd8x4e is gone", "… is gone"),
        ("the job ended with exit code 28", "the job ended with exit code 28"),
        ("'make' returned non-zero exit status 2.", "… returned non-zero exit status 2."),
        ("killed by signal 9 after 30 s", "killed by signal 9 after … s"),
        ("plain words", "plain words"),
        ("", ""),
    ],
)
def test_a_pattern_has_no_numbers_and_no_quoted_parts(line: str, pattern: str) -> None:
    assert normalize_message(line) == pattern


def test_lines_that_differ_in_numbers_and_quotes_have_one_pattern() -> None:
    chance = seeded(SEED)
    words = ["disk", "full", "can't", "(", "):", "=", "ä", "a-b", "—"]
    for _ in range(500):
        parts = [chance.choice([*words, None, None]) for _ in range(8)]
        lines = [
            " ".join(
                part
                or chance.choice(
                    [str(chance.randrange(10**9)), repr("x" * chance.randrange(9)), f'"{chance.choice(words[:2])}"']
                )
                for part in parts
            )
            for _ in range(2)
        ]
        assert normalize_message(lines[0]) == normalize_message(lines[1])
        assert not any(sign.isdigit() for sign in normalize_message(lines[0]))


def test_a_long_message_takes_no_long_time() -> None:
    """The messages are so long that matching in quadratic time would not finish."""
    size = 2_000_000
    for text in ("a" * size, "'" * size, "a:" * size, "' " * size, "\n" * size + "end"):
        assert len(find_first_line(text)) <= MAX_LINE
        normalize_message(find_first_line(text))
    assert find_first_line("\n\n  end\n") == "end"
    assert normalize_message("a:" * size) == "a:" * size


def test_too_many_problems_become_one() -> None:
    known = KnownProblems([])
    placed = {known.register(ProblemKey("default", "a", "E", f"p{n}")) for n in range(MAX_PATTERNS * 2)}
    assert len(placed) == MAX_PATTERNS + 1
    assert ProblemKey("default", "a", "E", "") in placed
    names = {known.register(ProblemKey("default", f"n{n}", "E", "")) for n in range(MAX_JOB_PROBLEMS * 2)}
    assert len(names | placed) == MAX_JOB_PROBLEMS + 1
    assert ProblemKey("default", "", "", "") in names
    assert known.register(ProblemKey("other", "a", "E", "p")) == ProblemKey("other", "a", "E", "p")
