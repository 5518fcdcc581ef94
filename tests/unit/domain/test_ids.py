"""Ids sort as they were made, whatever was made in between."""

from __future__ import annotations

import itertools
import os
import random
import re
import threading
import time

import pytest

from blixard.domain.identifiers.ids import IdGenerator, check_id, new_id
from blixard.domain.identifiers.new_ids import read_job_time
from blixard.domain.identifiers.short_ids import shorten_id, shorten_ids, split_short_id
from blixard.domain.rules.batch import batch_job_id
from tests.seeds import choose_seed, seeded

DIGITS = "0123456789abcdefghjkmnpqrstvwxyz"
MANY = 50_000


def number_of(job_id: str) -> int:
    """Read an id back, digit by digit."""
    value = 0
    for digit in job_id.partition("_")[2]:
        value = value * 32 + DIGITS.index(digit)
    return value


def test_ids_are_distinct_and_sort_in_the_order_they_were_made() -> None:
    generator = IdGenerator()
    made = [generator.next("job") for _ in range(MANY)]
    assert made == sorted(set(made))
    assert all(re.fullmatch(r"job_[0-9a-z]{26}", check_id(job_id)) for job_id in made)
    numbers = [number_of(job_id) for job_id in made]
    within = [second - first == 1 for first, second in itertools.pairwise(numbers)]
    # all but the first of each millisecond are counted up by one: every carry is right
    assert sum(within) > MANY / 2


def test_a_generated_id_has_its_time() -> None:
    before = time.time()
    assert before - 0.001 <= (read_job_time(IdGenerator().next("job")) or 0) <= time.time()
    for chosen in ("job_7", "0" * 26, "job_" + "z" * 26, "job_0-" + "0" * 24):
        assert read_job_time(chosen) is None


def test_the_count_within_a_millisecond_carries_into_every_digit() -> None:
    generator = IdGenerator()
    seed = choose_seed()
    chance = random.Random(seed)
    for _ in range(500):
        generator.next("job")
        generator._last += 60_000  # the clock stands still from here on: only the count tells ids apart
        generator._random = (1 << chance.randrange(1, 79)) - 1
        first, second = number_of(generator.next("job")), number_of(generator.next("job"))
        assert second == first + 1, seed
        assert first & ((1 << 80) - 1) == generator._random - 1, seed


def test_many_at_once_are_as_those_made_one_by_one() -> None:
    generator = IdGenerator()
    generator._last, generator._pid = (time.time_ns() // 1_000_000) + 60_000, os.getpid()
    generator._random = (1 << 20) - 7  # so that the count carries over from the digits that are written for each id
    many, after = generator.next_many("job", 20), generator.next("job")
    numbers = [number_of(job_id) for job_id in [*many, after]]
    assert numbers == list(range(numbers[0], numbers[0] + 21))
    assert number_of(after) & ((1 << 80) - 1) == generator._random
    assert all(len(job_id) == 30 for job_id in many)


def test_threads_never_get_the_same_id() -> None:
    generator, made = IdGenerator(), list[str]()
    threads = [
        threading.Thread(target=lambda: made.extend(generator.next("x") for _ in range(2_000))) for _ in range(4)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(set(made)) == 8_000


def test_short_ids_name_how_the_whole_one_begins_and_ends() -> None:
    chance = seeded(17)
    for _ in range(300):
        ids = [new_id("job"), f"{new_id('sch')}.{new_id('run')}"]
        ids.append(batch_job_id(f"map_{chance.randbytes(12).hex()}_{chance.randrange(1, 99)}", chance.randrange(10**8)))
        for job_id in ids:
            short = shorten_id(job_id)
            head, tail = split_short_id(check_id(short))
            assert len(short) <= 26
            assert job_id.startswith(head)
            assert job_id.endswith(tail)
            assert shorten_ids(f"`blixard job {job_id}`, {job_id}.") == f"`blixard job {short}`, {short}."


@pytest.mark.parametrize("job_id", ["nightly", "report-2026-12-24", "a..b", "fetch..", "job_01jd", "map_3f21c09a_1.3"])
def test_other_ids_are_not_taken_for_short_ones(job_id: str) -> None:
    assert shorten_id(job_id) == job_id
    assert split_short_id(job_id) is None


def test_texts_keep_the_ids_of_batches() -> None:
    text = f"map_{'3f' * 12}_1 waits"
    assert shorten_ids(text) == text
