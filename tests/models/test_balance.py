"""How the pieces of a model are shared out among stages."""

from __future__ import annotations

import itertools
import random

import pytest

import thinwire as tw
from tests.models.families import made, tokens
from thinwire.models import find_adapter
from thinwire.models.balance import compute_costs, cut_evenly, cut_for_traffic
from thinwire.models.tracing.watched import trace_model


@pytest.mark.long
def test_a_model_that_nobody_described_costs_what_its_adapter_finds() -> None:
    model = made("BertForSequenceClassification")
    for kind in ("time", "memory"):
        pieces = compute_costs(model, trace_model(model), kind, tokens(3))
        known = compute_costs(model, find_adapter(model), kind, tokens(3))
        assert sum(pieces) == pytest.approx(sum(known), rel=0.05)
        assert max(pieces[1:-1]) == pytest.approx(max(known[1:-1]), rel=0.05)


def test_of_even_cuts_those_are_taken_that_send_the_least() -> None:
    draw = random.Random(0)
    for _ in range(200):
        pieces = draw.randint(2, 8)
        n = draw.randint(1, pieces)
        cost = [draw.uniform(1, 3) for _ in range(pieces)]
        crossing = [draw.choice([1, 2, 8]) for _ in range(pieces - 1)]

        def dearest(ends, cost=cost):
            return max(sum(cost[i:j]) for i, j in itertools.pairwise([0, *ends, len(cost)]))

        def sent(ends, crossing=crossing):
            return sum(crossing[end - 1] for end in ends)

        ways = [*itertools.combinations(range(1, pieces), n - 1)]
        limit = 1.1 * min(map(dearest, ways)) + 1e-9
        chosen = [stop for _, stop in cut_for_traffic(cost, crossing, n)][:-1]
        assert dearest(chosen) <= limit
        assert sent(chosen) == min(sent(ends) for ends in ways if dearest(ends) <= limit)


def test_cuts_that_all_send_as_much_are_the_most_even() -> None:
    cost = [3.0, 1.0, 1.0, 2.0, 2.0]
    assert cut_for_traffic(cost, [], 3) == cut_for_traffic(cost, [4] * 4, 3) == cut_evenly(cost, 3)


def test_weights_are_only_where_they_are_needed() -> None:
    import transformers

    sizes = {"d_model": 16, "d_kv": 8, "d_ff": 32, "num_heads": 2, "vocab_size": 61}
    config = transformers.T5Config(num_layers=4, decoder_start_token_id=0, **sizes)
    stages = tw.split(transformers.T5ForConditionalGeneration(config), 8)
    holders = [stage.stage_index for stage in stages if "shared.weight" in stage.named_tensors()]
    assert len(holders) < 4, holders
