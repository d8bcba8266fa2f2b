"""Pretrained models that tell the classes of pictures."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from PIL import Image

import thinwire as tw
from tests.app.train_line import read_arguments
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.tasks.registry import task_of

MEAN, STD = [0.4, 0.5, 0.6], [0.2, 0.3, 0.4]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model that tells five classes, and takes pictures of 32 pixels a side."""
    import transformers

    folder = tmp_path_factory.mktemp("model")
    sizes = {"hidden_size": 16, "num_hidden_layers": 4, "num_attention_heads": 2}
    config = transformers.ViTConfig(
        **sizes, intermediate_size=32, image_size=32, patch_size=8, num_labels=5
    )
    torch.manual_seed(4)
    transformers.ViTForImageClassification(config).save_pretrained(folder)
    prepared = {"image_mean": MEAN, "image_std": STD, "size": {"height": 32, "width": 32}}
    (folder / "preprocessor_config.json").write_text(json.dumps(prepared))
    return folder


@pytest.fixture(scope="module")
def pictures(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("pictures")
    for name, colour in (("cat", (250, 10, 10)), ("dog", (10, 10, 250))):
        (folder / name).mkdir()
        for number in range(6):
            Image.new("RGB", (40 + number, 36), colour).save(folder / name / f"{number}.png")
    return folder


def given(model: Path, pictures: Path, *words: str) -> tuple[Any, Any, Any]:
    options = [f"--model.path={model}", "--model.kind=image-classifier", f"--data.path={pictures}"]
    config = complete_config(read_arguments([*options, *words]))
    task = task_of(config)
    return config, task, task.load_data(config)


def test_pictures_are_prepared_as_the_model_knows_them(model: Path, pictures: Path) -> None:
    config, task, data = given(model, pictures)
    batch = task.build_splits(config, data).training.get_batch(torch.tensor([0]))
    assert batch.inputs.shape == (1, 3, 32, 32)
    expected = [(v / 255 - m) / s for v, m, s in zip((250, 10, 10), MEAN, STD, strict=True)]
    torch.testing.assert_close(batch.inputs[0, :, 5, 5], torch.tensor(expected))
    assert data.class_names == ("cat", "dog")


@pytest.mark.long_except("False")
@pytest.mark.parametrize("adapters", [False, True])
def test_it_learns_other_classes_in_stages(adapters: bool, model: Path, pictures: Path) -> None:
    words = ["--lora.rank=2"] if adapters else []
    config, task, data = given(model, pictures, "--pipeline.stages=4", *words)
    whole = task.build_model(config, data)
    stages = whole.build_stages(range(4))
    assert [whole.meta_boundary(edge, 2).shape for edge in range(3)] == [(2, 17, 16)] * 3
    batch = task.build_splits(config, data).training.get_batch(torch.arange(8))
    parameters = [p for stage in stages for p in stage.parameters() if p.requires_grad]
    if adapters:
        assert sum(p.numel() for p in parameters) < whole.num_parameters / 2
    optimizer, loss = torch.optim.Adam(parameters, 0.01), tw.ClassLoss()
    for _ in range(30):
        x = batch.inputs
        for stage in stages:
            x = stage(x)
        assert x.shape == (8, 2)
        optimizer.zero_grad()
        value = loss(x, batch.target)
        value.backward()
        optimizer.step()
    assert value < 0.1


def test_merged_tokens_do_not_cross_the_links(model: Path, pictures: Path) -> None:
    config, task, data = given(model, pictures, "--pipeline.stages=4", "--forward=merge:5+int4")
    whole, x = task.build_model(config, data), torch.randn(2, 3, 32, 32)
    *stages, last = whole.build_stages(range(4))
    for edge, stage in enumerate(stages):
        assert (x := stage(x)).shape == whole.meta_boundary(edge, 2).shape == (2, 12 - 5 * edge, 16)
    assert (last(x).shape, config.plan.forward) == ((2, 2), "int4")
