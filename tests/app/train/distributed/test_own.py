"""Runs with systems of one's own, each one file outside the package and one registration."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.app.pooled_runs import (
    TINY,
    Ending,
    assert_equal_runs,
    digests,
    records,
    run,
    text_in,
)
from tests.blocks import PLUGINS
from tests.distributed.pool import Pool
from thinwire.app.config import plugins

RING = ["--parallel.data=3", "--train.batch=12", "--gradients=ring(int8)"]


def run_with(rank: int, world_size: int, own: str, *arguments: Any, **named: Any) -> Any:
    """``run`` with a system of ``examples/plugins``."""
    plugins.load(PLUGINS / f"{own}.py")
    return run(rank, world_size, *arguments, **named)


@pytest.mark.long
def test_replicas_that_gossip_learn_and_are_their_mean_when_they_are_saved(
    pool: Pool, tmp_path: Path
) -> None:
    options = [*TINY, "--data.path", text_in(tmp_path), *RING]
    folder = tmp_path / "run"
    ended = pool.run(run_with, "ring", options, str(folder), ending=Ending(stop_at=4), world_size=3)
    assert {one.how for one in ended} == {"stopped"}, ended[0]
    found = pool.run(run_with, "ring", [], str(folder), resumed=True, world_size=3)
    assert {one.how for one in found} == {"complete"}, found[0]
    assert "they average parameters in every step, in ring(int8)" in found[0].shown
    assert "% apart" in found[0].shown

    summary = json.loads((folder / "summary.json").read_text())
    apart = [one["replicas_apart"] for one in records(folder) if "replicas_apart" in one]
    apart.append(summary["replicas_apart"])
    assert all(0 < one < 0.1 for one in apart)
    assert len(set(digests(folder, ("model",)).values())) == 1
    assert len(set(digests(folder, ("optimizer",)).values())) == 3
    losses = [one["loss"] for one in records(folder) if "loss" in one]
    assert losses[-1] < losses[0]


@pytest.mark.long
@pytest.mark.parametrize(
    ("own", "optimizer", "more"),
    [
        ("lion", "lion(betas=0.8/0.9)", []),
        ("lion", "quantized-adam(int8,warmup=3)", ["--parallel.data=2", "--parallel.pipeline=1"]),
    ],
)
def test_a_run_with_another_optimizer_goes_on_as_if_it_had_not_been_stopped(
    own: str, optimizer: str, more: list[str], pool: Pool, tmp_path: Path
) -> None:
    options = [*TINY, "--data.path", text_in(tmp_path), f"--train.optimizer={optimizer}", *more]
    whole, cut = tmp_path / "whole", tmp_path / "cut"
    found = pool.run(run_with, own, options, str(whole))
    assert {one.how for one in found} == {"complete"}, found[0]
    pool.run(run_with, own, options, str(cut), ending=Ending(stop_at=5))
    found = pool.run(run_with, own, [], str(cut), resumed=True)
    assert {one.how for one in found} == {"complete"}, found[0]
    assert_equal_runs(whole, cut)
    losses = [one["loss"] for one in records(whole) if "loss" in one]
    assert losses[-1] < losses[0]
    if more:
        assert len(set(digests(whole, ("model", "optimizer")).values())) == 2
