from __future__ import annotations

import random
import tracemalloc

import msgspec
import pytest

from blixard.domain.values import json_depth
from blixard.domain.values.json_depth import is_too_deep
from tests.seeds import seeded

WORDS = ["", "[[[", '"', "\\", '\\"{', "}]", "é\n[", "\\\\"]


def random_value(chance: random.Random, depth: int) -> object:
    if depth == 0 or chance.random() < 0.2:
        return chance.choice([None, 1.5, True, *WORDS])
    values = [random_value(chance, depth - 1) for _ in range(chance.randint(0, 3))]
    return values if chance.random() < 0.5 else {chance.choice(WORDS) + str(n): v for n, v in enumerate(values)}


def depth_of(value: object) -> int:
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, list) else None
    return 0 if inner is None else 1 + max(map(depth_of, inner), default=0)


def test_the_depth_is_that_of_the_value_whatever_its_texts_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_depth, "_SHORTEST", 0)
    chance = seeded(11)
    for _ in range(500):
        value = random_value(chance, 6)
        depth, text = depth_of(value), msgspec.json.encode(value)
        for most in (depth - 1, depth):
            monkeypatch.setattr(json_depth, "MAX_JSON_DEPTH", most)
            assert is_too_deep(text) == (depth > most)


def test_checking_many_rows_allocates_nothing_for_each_of_their_strings() -> None:
    text = msgspec.json.encode([{"id": index, "item": f"item {index}", "tags": ["a", "b"]} for index in range(20_000)])
    tracemalloc.start()
    try:
        assert not is_too_deep(text)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 2 * len(text)
