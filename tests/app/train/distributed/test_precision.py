"""Half precision, compiled stages, and activations that are computed again."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.app.pooled_runs import TINIEST, Outcome, records, results, run, text_in
from tests.distributed.pool import Pool
from thinwire.app.planning import precision


def with_a_scale(
    rank: int, world_size: int, first: float, options: list[str], folder: str
) -> Outcome:
    precision._INITIAL_SCALE = first
    try:
        return run(rank, world_size, options, folder)
    finally:
        precision._INITIAL_SCALE = 2.0**16


def test_a_step_whose_gradient_overflows_is_left_out_everywhere(pool: Pool, tmp_path: Path) -> None:
    words = [*TINIEST, "--data.path", text_in(tmp_path), "--train.precision=fp16"]
    found = pool.run(with_a_scale, 2.0**26, words, str(tmp_path / "high"), world_size=2)
    assert found[0].how == "complete", found[0].how
    norms = [one["grad_norm"] for one in records(tmp_path / "high") if "grad_norm" in one]
    finite = [norm is not None and norm == norm for norm in norms]
    assert not finite[0]
    assert any(finite)
    pool.run(run, words, str(tmp_path / "usual"), world_size=2)
    full = [*TINIEST, "--data.path", text_in(tmp_path)]
    pool.run(run, full, str(tmp_path / "full"), world_size=2)
    usual, whole = results(tmp_path / "usual")["val_loss"], results(tmp_path / "full")["val_loss"]
    assert usual == pytest.approx(whole, abs=0.01)
    assert usual != whole


@pytest.mark.long
def test_a_compiled_run_learns_the_same(pool: Pool, tmp_path: Path) -> None:
    words = [*TINIEST, "--steps=2", "--data.path", text_in(tmp_path)]
    pool.run(run, words, str(tmp_path / "one"), world_size=2)
    pool.run(run, [*words, "--train.compile=aot_eager"], str(tmp_path / "other"), world_size=2)
    one, other = results(tmp_path / "one"), results(tmp_path / "other")
    assert other["val_loss"] == pytest.approx(one["val_loss"], abs=1e-4)
