"""What is exported is what other libraries load again, for every architecture."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from tests.app.train_line import read_arguments
from tests.models import saved
from tests.models.families import CLASSIFIERS, FAMILIES, tokens
from thinwire.app.export import pretrained
from thinwire.app.tasks.pretrained.model import Pretrained


@pytest.mark.long_except("LlamaForCausalLM", "BertForSequenceClassification")
@pytest.mark.parametrize("name", FAMILIES)
def test_an_exported_model_has_the_logits_of_its_stages(name: str, tmp_path: Path) -> None:
    import transformers

    saved.save(tmp_path / "model", name)
    kind = "classifier" if name in CLASSIFIERS else "causal-lm"
    config = read_arguments(
        [f"--model.path={tmp_path / 'model'}", f"--model.kind={kind}", "--pipeline.stages=3"]
    )
    model = Pretrained(config, 8, [str(label) for label in range(3)] * (kind == "classifier"))
    stages = model.build_stages([0, 1, 2])
    tensors = model.named_tensors(stages)
    with torch.no_grad():
        for tensor in tensors.values():
            if tensor.is_floating_point():
                tensor.mul_(1.25)  # as if they had learned
        x = tokens(2)
        for stage in stages:
            x = stage.eval()(x)
    (tmp_path / "out").mkdir()
    weights = {key: tensor.detach() for key, tensor in tensors.items()}
    pretrained.export_run(config, weights, "hf", tmp_path, tmp_path / "out")
    found = getattr(transformers, name).from_pretrained(tmp_path / "out").eval()
    with torch.no_grad():
        assert torch.equal(found(tokens(2)).logits, x)
