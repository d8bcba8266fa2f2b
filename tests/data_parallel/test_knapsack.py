"""The cheapest choice of which all together lose no more than another."""

from __future__ import annotations

import itertools
import random
import time

import pytest

from thinwire.data_parallel.exchanges.knapsack import fewest_bytes


def total(table: list[list[float]], choice: tuple[int, ...] | list[int]) -> float:
    return sum(row[k] for row, k in zip(table, choice, strict=True))


def tables(draw: random.Random, whole: bool) -> tuple[list[list[float]], list[list[float]]]:
    rows, options = draw.randint(1, 5), draw.randint(1, 5)
    sizes, errors = (
        [
            [draw.randint(0, 5) if whole else draw.random() for _ in range(options)]
            for _ in range(rows)
        ]
        for _ in range(2)
    )
    return sizes, errors


@pytest.mark.long_except("fractions")
@pytest.mark.parametrize("whole", [True, False], ids=["whole numbers", "fractions"])
def test_small_choices_are_the_best_there_are(whole: bool) -> None:
    draw = random.Random(7)
    for _ in range(500):
        sizes, errors = tables(draw, whole)
        usual = [draw.randrange(len(sizes[0])) for _ in sizes]
        found = fewest_bytes(sizes, errors, usual)
        limit = total(errors, usual) + 1e-9
        every = itertools.product(range(len(sizes[0])), repeat=len(sizes))
        best = min(total(sizes, choice) for choice in every if total(errors, choice) <= limit)
        assert total(errors, found) <= limit
        assert total(sizes, found) == pytest.approx(best)


def test_many_layers_cost_less_and_lose_no_more_in_under_a_second() -> None:
    draw, bits = random.Random(1), [2 + k / 4 for k in range(25)]
    values = [10 ** draw.uniform(3, 7) for _ in range(150)]
    sizes = [[n * b / 8 for b in bits] for n in values]
    errors = [[n**0.5 * scale / 2**b for b in bits] for n in values for scale in [draw.random()]]
    usual = [8] * len(values)
    start = time.thread_time()
    found = fewest_bytes(sizes, errors, usual)
    assert time.thread_time() - start < 1
    assert total(errors, found) <= total(errors, usual) * (1 + 1e-9)
    assert total(sizes, found) < 0.9 * total(sizes, usual)


def test_what_no_option_improves_stays_as_it_is() -> None:
    assert fewest_bytes([[1, 2], [1, 2]], [[5, 0], [5, 0]], [1, 1]) == [1, 1]
    assert fewest_bytes([[3, 3]], [[0, 0]], [1]) == [1]
    assert fewest_bytes([], [], []) == []
