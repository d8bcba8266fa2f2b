"""Frozen embedding tables keep their stored dtype."""

import pytest
import torch

from tests.app.train_line import read_arguments
from tests.models import todays
from thinwire.app.tasks.pretrained.model import Pretrained

TOKENS = torch.arange(25, 53).view(2, 14)
TABLE = "model.language_model.embed_tokens_per_layer.weight"


def model_of(folder, *options):
    words = [f"--model.path={folder}", "--model.kind=causal-lm", "--lora.rank=2"]
    return Pretrained(read_arguments([*words, *options]), TOKENS.shape[1], ())


def count_bytes(stages, device_type="cpu"):
    """Return the bytes of the stages' tensors on a type of device, with the quantized ones."""
    tensors = {x for stage in stages for x in (*stage.parameters(), *stage.buffers())}
    return sum(x.nbytes for x in tensors if x.device.type == device_type)


@pytest.mark.long
@pytest.mark.parametrize("stored", [torch.bfloat16, torch.float32])
def test_a_per_layer_table_keeps_its_stored_dtype_as_estimated(stored, tmp_path):
    todays.save("gemma4-e4b", tmp_path, dtype=stored)
    model = model_of(tmp_path, "--pipeline.stages=1", "--model.dtype=nf4")
    estimate, _ = model.estimate_weight_size([0])
    (stage,) = model.build_stages([0])
    assert stage.named_tensors()[TABLE].dtype == stored
    assert estimate == pytest.approx(count_bytes([stage]), rel=0.002)
    assert stage(TOKENS).dtype == torch.float32
