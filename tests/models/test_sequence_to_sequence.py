"""Encoders and decoders in stages, on real links."""

from __future__ import annotations

from typing import Any

import pytest
import torch

import thinwire as tw
from tests.distributed.pool import Pool
from tests.models.test_watched import SEQUENCE_TO_SEQUENCE, made, tokens

ROWS, PARTS = 4, 2


def trained(rank: int, world_size: int, plan: tuple[str, str], steps: int) -> dict[str, Any]:
    """Steps with questions and answers of unlike lengths, that come again."""
    name = "T5ForConditionalGeneration"
    model = made(name, **SEQUENCE_TO_SEQUENCE[name])
    stage = tw.split(model, 2, [4, 2])[rank]  # within the decoder
    placed = stage.on_pipeline(tokens(ROWS // PARTS), tokens(ROWS // PARTS))
    schedule = tw.build_schedule("1F1B", [placed], PARTS, tw.TokenLoss())
    pipeline = tw.Pipeline(schedule, [placed], tw.Plan(*plan), deadline=30)
    optimizer = torch.optim.Adam(stage.parameters(), 3e-3)
    losses = []
    for number in range(steps):
        ids = torch.arange(ROWS) + ROWS * (number % 2)
        x, y = tokens(ROWS, number % 2)[:, : 9 + number % 2], tokens(ROWS, 5)[:, : 5 + number % 2]
        given = () if rank else (x, y)
        lengths = torch.tensor([x.shape[1], 5, 2, 7])
        result = pipeline.step(*given, target=y, sample_ids=ids, lengths=lengths)
        losses.append(result.loss)
        optimizer.step()
        optimizer.zero_grad()
    kinds = [link["kinds"] for link in pipeline.link_reports() if link["direction"] == "forward"]
    pipeline.close()
    return {"losses": losses, "kinds": {*kinds[0]} if kinds else None}


@pytest.mark.long
def test_two_processes_train_an_encoder_and_its_decoder(pool: Pool) -> None:
    exact, _ = pool.run(trained, ("raw", "raw"), 4, timeout=110)
    coded, _ = pool.run(trained, ("delta(int8)", "int8"), 4, timeout=110)
    for one, other in zip(exact["losses"], coded["losses"], strict=True):
        assert abs(one - other) < 0.05 * one
    assert {"first", "change"} <= coded["kinds"]
