"""Preference training on an accelerator."""

import math

import pytest
import torch

from tests.app.tasks.pretrained.test_preferences import options_of
from tests.devices import test_flattening
from tests.devices.common import (
    CLOSE,
    KIND,
    losses,
    on_an_accelerator,
    on_cuda,
    simulated,
    thinwire,
)

pytestmark = [*on_an_accelerator, pytest.mark.timeout(400)]


def test_pairs_have_the_losses_of_the_cpu(tmp_path):
    words = [*options_of(tmp_path), "--lora.rank=2", "--train.epochs=1", "--train.recompute"]
    for device in ("cpu", KIND):
        thinwire("train", *words, f"--device={device}", f"--out={device}", cwd=tmp_path)
    found, expected = (losses(tmp_path / device) for device in (KIND, "cpu"))
    assert found == pytest.approx(expected, abs=max(CLOSE, 1e-3))  # Codes may round otherwise.


@simulated
@on_cuda
@pytest.mark.parametrize("dtype", ["bfloat16", "nf4"])
def test_unlike_cards_begin_at_ln_2_and_learn(dtype, tmp_path):
    words = [*options_of(tmp_path, hidden_size=64), "--lora.rank=2", "--train.epochs=3"]
    words += [f"--model.dtype={dtype}", "--train.precision=fastest", "--device=cuda", "--out=run"]
    cards = {"FAKE_GPU_CARDS": "Tesla T4:7.5,RTX 3090:8.6"}
    out, err = thinwire("train", *words, cwd=tmp_path, more=cards)
    assert "skipped" not in out + err
    first, *_, last, _ = losses(tmp_path / "run")
    assert first == pytest.approx(math.log(2), abs=1e-6)
    assert last < first - 0.01


@simulated
@on_cuda
def test_short_pairs_with_their_own_prompts_share_a_pass():
    stage = test_flattening.quantized_stage("qwen3.5")
    test_flattening.train_once(stage, [3, 9])  # This tries the attention kernels.
    launches = []
    for rows in ([[350, -200, 130]], [[90, -50, 30]] * 4):
        ids = torch.randint(20, 64, (len(rows), rows[0][0] + rows[0][2])).to(KIND)
        with test_flattening.Kernels() as kernels, test_flattening.computing_in(torch.bfloat16):
            stage(ids, lengths=torch.tensor(rows))
        launches.append(kernels.launches)
    assert launches[1] <= 1.2 * launches[0]
